// The Queries page: running queries, top queries, usage by user, and this browser's query history.
import { useEffect, useRef, useState } from 'preact/hooks'
import { type ApiError, query, records } from '../api'
import { askConfirmation } from '../dialog'
import { formatBytes, formatCount, durationMs, formatDuration, formatTimestamp } from '../format'
import { clearHistory, queryHistory } from '../history'
import { type NodeResponse, fromAllNodes } from '../nodes'
import { OpenQuery } from '../open-query'
import { usePolling } from '../repeat'
import { copyToClipboard, databases, hasPrivilege, canModify, session, showToast } from '../session'
import { Notices, useReport } from '../usage'

/** How long a finished query stays listed, so that rows do not shift under the pointer. */
const FINISHED_VISIBLE_MS = 5000
const RUNNING_POLL_INTERVAL_MS = 1000
const TOP_QUERIES_POLL_INTERVAL_MS = 5000
/** The maximum number of rows in the tables of top queries and of users. */
const SHOWN_MAX = 100

export function Queries() {
  return (
    <div class="page">
      <header>
        <h1>Queries</h1>
      </header>
      {(session.value?.admin || readableDatabase()) && <RunningQueries />}
      {session.value?.admin && <TopQueries />}
      {session.value?.admin && <UserUsage />}
      <QueryHistory />
    </div>
  )
}

/** Who sent a query. A value is missing if it is unknown, or if the viewer may not see it. */
type Sender = Partial<Record<'user' | 'token' | 'address' | 'dashboard', string | null>>

const senderOf = ({ user, token, address, dashboard }: Sender) => ({ user, token, address, dashboard })

type Query = Sender & {
  id: number
  host: string
  text: string
  database: string
  /** How long the query has been running. */
  ms: number
  memory: number
  isKilled: boolean
}

type ListedQuery = Query & {
  /** When a poll last listed the query as running, in Unix milliseconds. */
  lastSeen: number
  hasFinished: boolean
}

/**
 * Returns any database that the user can read. SHOW QUERIES requires one as its `db` parameter, although it
 * lists the queries of all databases.
 */
const readableDatabase = () => databases.value?.find(db => hasPrivilege('READ', db))

/** Lists running queries. Memory usage is available only to admins. */
async function runningQueries(): Promise<Query[]> {
  if (session.value?.admin) {
    const entries = await fromAllNodes<
      Sender & { id: number; text: string; database: string; ns: number; memory: number; killed: boolean }
    >('queries')
    return entries.map(({ id, text, database, ns, memory, killed, node, ...sender }) => ({
      ...senderOf(sender),
      id,
      text,
      database,
      memory,
      ms: ns / 1e6,
      isKilled: killed,
      host: node.host,
    }))
  }
  const options = { db: readableDatabase(), skipsQueue: true }
  // During an upgrade, a load balancer may send the request to an older node.
  const result = await query('SHOW FULL QUERIES', options).catch((error: ApiError) =>
    error.status === 400 ? query('SHOW QUERIES', options) : Promise.reject(error),
  )
  return records(result).map(row => ({
    ...senderOf(row),
    id: row.qid,
    host: row.tcp_host ?? '',
    text: row.query,
    database: row.database,
    ms: durationMs(row.duration),
    memory: 0,
    isKilled: row.status === 'killed',
  }))
}

function RunningQueries() {
  const [visible, setVisible] = useState<ListedQuery[]>([])
  const [error, setError] = useState('')
  const previous = useRef<ListedQuery[]>([])
  usePolling(RUNNING_POLL_INTERVAL_MS, async () => {
    try {
      const now = Date.now()
      const running = (await runningQueries())
        .filter(({ text }) => text && !/^SHOW (FULL )?QUERIES$/.test(text))
        .map(entry => ({ ...entry, lastSeen: now, hasFinished: false }))
      const isSame = (a: Query, b: Query) => a.id === b.id && a.host === b.host
      const retained = previous.current
        .map(old => running.find(entry => isSame(entry, old)) ?? { ...old, hasFinished: true })
        .filter(entry => now - entry.lastSeen < FINISHED_VISIBLE_MS)
      previous.current = [...retained, ...running.filter(entry => !retained.some(old => isSame(old, entry)))]
      setVisible(previous.current)
      setError('')
    } catch (error) {
      setError((error as Error).message)
    }
  })
  async function killQuery({ id, host, text: statement }: Query) {
    const kill = `KILL QUERY ${id}` + (session.value!.nodes > 1 ? ` ON ${JSON.stringify(host)}` : '')
    if (!(await askConfirmation('Kill query?', `${kill}\n\n-- ${statement}`, { isDestructive: true }))) return
    await query(kill, { skipsQueue: true }).then(
      () => showToast(`Query ${id} killed`),
      error => showToast(error.message),
    )
  }
  return (
    <section>
      <h2>Running queries</h2>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      {!visible.length ? (
        <p class="dim">No running queries.</p>
      ) : (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th class="n">Duration</th>
                {session.value!.nodes > 1 && <th>Node</th>}
                <th>Database</th>
                <th>Sender</th>
                <th class="n">Memory</th>
                <th>Query</th>
                <th>
                  <span class="hidden-text">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {visible.map(entry => (
                <tr
                  key={entry.host + entry.id}
                  class={entry.hasFinished || entry.isKilled ? 'off' : ''}
                >
                  <td class="n">{formatDuration(entry.ms)}</td>
                  {session.value!.nodes > 1 && <td>{entry.host}</td>}
                  <td>{entry.database}</td>
                  <SenderCell {...senderOf(entry)} />
                  <td class="n">{entry.memory ? formatBytes(entry.memory) : '–'}</td>
                  <td class="statement">
                    <code>{entry.text}</code>
                  </td>
                  <td class="actions">
                    <Actions q={entry.text} db={entry.database} />
                    {session.value!.admin && canModify.value && (
                      <button
                        class="ghost bad"
                        disabled={entry.hasFinished || entry.isKilled}
                        onClick={() => killQuery(entry)}
                      >
                        Kill query
                      </button>
                    )}
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
    </section>
  )
}

const SenderCell = ({ user, token, address, dashboard }: Sender) => (
  <td class="sender">
    {user || (!address && '–')}
    {token && <small>token {token}</small>}
    {address && <small>{address}</small>}
    {dashboard && <small>dashboard {dashboard}</small>}
  </td>
)

const Actions = ({ q, db, rp }: { q: string; db: string; rp?: string }) => (
  <>
    <OpenQuery q={q} db={db} rp={rp} />
    <button class="ghost" onClick={() => copyToClipboard(q, 'Query')}>
      Copy
    </button>
  </>
)

/** Statistics for all runs of one statement. Its `text` has literals replaced with `?`. */
type Statement = {
  text: string
  database: string
  calls: number
  errors: number
  total_ns: number
  longest_ns: number
  memory: number
  last: number
  mean_ns: number
  node?: NodeResponse<unknown>
  /** The slowest run, including the literals that are stripped from `text`. */
  example?: { q: string; rp: string } | null
  /** The statistics of the last hour, if it ran then. */
  hour?: Pick<Statement, 'calls' | 'errors' | 'total_ns' | 'longest_ns' | 'memory'> | null
}
const COLUMNS: [keyof Statement, string, (value: any) => string][] = [
  ['calls', 'Calls', formatCount],
  ['mean_ns', 'Mean', ns => formatDuration(ns / 1e6)],
  ['longest_ns', 'Max', ns => formatDuration(ns / 1e6)],
  ['total_ns', 'Total', ns => formatDuration(ns / 1e6)],
  ['memory', 'Memory', formatBytes],
  ['errors', 'Errors', formatCount],
]

/** Merges the statistics that different nodes report for the same statement. */
export function mergeStatements(entries: Statement[]): Statement[] {
  const merged = new Map<string, Statement>()
  for (const entry of entries) {
    const key = JSON.stringify([entry.database, entry.text])
    const sum = merged.get(key)
    if (!sum) {
      merged.set(key, { ...entry })
      continue
    }
    if (entry.example && (!sum.example || entry.longest_ns > sum.longest_ns)) sum.example = entry.example
    for (const column of ['calls', 'errors', 'total_ns'] as const) sum[column] += entry[column]
    for (const column of ['longest_ns', 'memory', 'last'] as const)
      sum[column] = Math.max(sum[column], entry[column])
  }
  return [...merged.values()].map(entry => ({ ...entry, mean_ns: entry.total_ns / entry.calls }))
}

const inLastHour = (entries: Statement[]) =>
  entries.flatMap(entry => (entry.hour ? [{ ...entry, ...entry.hour }] : []))

function TopQueries() {
  const [entries, setEntries] = useState<Statement[]>([])
  const [sortColumn, setSortColumn] = useState<keyof Statement>('total_ns')
  const [period, setPeriod] = useState('startup')
  usePolling(TOP_QUERIES_POLL_INTERVAL_MS, () =>
    fromAllNodes<Statement>('statements').then(setEntries, () => {}),
  )
  const sorted = mergeStatements(period === 'hour' ? inLastHour(entries) : entries)
    .sort((a, b) => Number(b[sortColumn]) - Number(a[sortColumn]))
    .slice(0, SHOWN_MAX)
  return (
    <section>
      <h2>
        Top queries <small>Queries that differ only in their literals are grouped.</small>
      </h2>
      <div class="bar">
        <select aria-label="Period" value={period} onChange={event => setPeriod(event.currentTarget.value)}>
          <option value="startup">Since startup</option>
          <option value="hour">Last hour</option>
        </select>
      </div>
      {!sorted.length ? (
        <p class="dim">No queries in this period.</p>
      ) : (
        <div class="wide">
          <table>
            <thead>
              <tr>
                {COLUMNS.map(([column, name]) => (
                  <th class="n" aria-sort={sortColumn === column ? 'descending' : undefined}>
                    <button class="sort" onClick={() => setSortColumn(column)}>
                      {name}
                      {sortColumn === column && ' ▾'}
                    </button>
                  </th>
                ))}
                <th>Database</th>
                <th>Statement</th>
                <th>
                  <span class="hidden-text">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {sorted.map(entry => (
                <tr key={entry.database + entry.text}>
                  {COLUMNS.map(([column, , show]) => (
                    <td class="n">{show(entry[column])}</td>
                  ))}
                  <td>{entry.database}</td>
                  <td class="statement">
                    <code>{entry.text}</code>
                  </td>
                  <td class="actions">
                    {entry.example && <Actions {...entry.example} db={entry.database} />}
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
    </section>
  )
}

function UserUsage() {
  const usage = useReport('SHOW USER USAGE')
  useEffect(usage.load, [])
  const rows = usage.rows ?? []
  return (
    <section>
      <h2>
        Usage by user {rows.length > 0 && <small>Since {formatTimestamp(rows[0].since).slice(0, 19)}</small>}
      </h2>
      <Notices report={usage} />
      {rows.length > 0 && (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>User</th>
                <th class="n">Points written</th>
                <th class="n">Queries</th>
                <th class="n">Query time</th>
              </tr>
            </thead>
            <tbody>
              {rows.slice(0, SHOWN_MAX).map(row => (
                <tr key={row.user}>
                  <td>{row.user || <span class="dim">without authentication</span>}</td>
                  <td class="n">{formatCount(row.points_written)}</td>
                  <td class="n">{formatCount(row.queries)}</td>
                  <td class="n">{row.query_time_ms ? formatDuration(row.query_time_ms) : '–'}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      <div class="bar new">
        <button class="ghost" disabled={usage.isLoading} onClick={usage.load}>
          Refresh
        </button>
        {rows.length > SHOWN_MAX && (
          <span class="dim">Showing the first {SHOWN_MAX} users. SHOW USER USAGE lists all.</span>
        )}
      </div>
    </section>
  )
}

function QueryHistory() {
  const [search, setSearch] = useState('')
  const visible = queryHistory.value.filter(entry => entry.q.toLowerCase().includes(search.toLowerCase()))
  return (
    <section>
      <h2>
        History <small>Stored only in this browser</small>
      </h2>
      {!queryHistory.value.length ? (
        <p class="dim">Queries that you run in Explore appear here.</p>
      ) : (
        <>
          <div class="bar">
            <input
              type="search"
              aria-label="Search history"
              placeholder="Search"
              value={search}
              onInput={event => setSearch(event.currentTarget.value)}
            />
            <span class="space" />
            <button class="ghost" onClick={clearHistory}>
              Clear history
            </button>
          </div>
          <div class="wide">
            <table>
              <tbody>
                {visible.map(entry => (
                  <tr key={entry.at}>
                    <td>{formatTimestamp(entry.at).slice(0, 19)}</td>
                    <td>{entry.db}</td>
                    <td class="statement">
                      <code>{entry.q}</code>
                    </td>
                    <td class="actions">
                      <Actions q={entry.q} db={entry.db} rp={entry.rp} />
                    </td>
                  </tr>
                ))}
              </tbody>
            </table>
          </div>
        </>
      )}
    </section>
  )
}
