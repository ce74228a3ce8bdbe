// What runs, what the statements have cost since the start, and what was asked from this browser.
import { useRef, useState } from 'preact/hooks'
import { query, records } from '../api'
import { confirmed } from '../dialog'
import { bytes, count, durationMs, span, stamp } from '../format'
import { clearHistory, queryHistory } from '../history'
import { type Told, fromAllNodes } from '../nodes'
import { OpenQuery } from '../open-query'
import { useEvery } from '../repeat'
import { copy, databases, may, mayChange, me, say } from '../session'

/** Rows that ended stay so long: a list must not jump under the pointer. */
const ENDED_SHOWN_MS = 5000
const RUNNING_EVERY_MS = 1000
const STATISTICS_EVERY_MS = 5000

export function Queries() {
  return <div class="page">
    <header><h1>Queries</h1></header>
    {(me.value?.admin || readableDatabase()) && <Running />}
    {me.value?.admin && <Statistics />}
    <Mine />
  </div>
}

type Query = { id: number; host: string; text: string; database: string; ms: number; memory: number; isKilled: boolean; seen: number }

/** SHOW QUERIES needs READ on the request's database, although it lists the queries of all databases. */
const readableDatabase = () => databases.value?.find(db => may('READ', db))

/** Administrators see the memory, too. */
async function runningQueries(): Promise<Omit<Query, 'seen'>[]> {
  if (me.value?.admin) {
    const all = await fromAllNodes<{ id: number; text: string; database: string; ns: number; memory: number; killed: boolean }>('queries')
    return all.map(({ id, text, database, ns, memory, killed, node }) => ({ id, text, database, memory, ms: ns / 1e6, isKilled: killed, host: node.host }))
  }
  const answer = await query('SHOW QUERIES', { db: readableDatabase(), isUrgent: true })
  return records(answer).map(row => ({
    id: row.qid, host: row.tcp_host ?? '', text: row.query, database: row.database, ms: durationMs(row.duration), memory: 0, isKilled: row.status === 'killed',
  }))
}

function Running() {
  const [shown, setShown] = useState<Query[]>([])
  const [error, setError] = useState('')
  const before = useRef<Query[]>([])
  useEvery(RUNNING_EVERY_MS, async () => {
    try {
      const now = Date.now()
      const running = (await runningQueries()).filter(({ text }) => text && text !== 'SHOW QUERIES').map(one => ({ ...one, seen: now }))
      const isSame = (a: Query, b: Query) => a.id === b.id && a.host === b.host
      const kept = before.current
        .map(old => running.find(one => isSame(one, old)) ?? old)
        .filter(one => now - one.seen < ENDED_SHOWN_MS)
      before.current = [...kept, ...running.filter(one => !kept.some(old => isSame(old, one)))]
      setShown(before.current)
      setError('')
    } catch (error) {
      setError((error as Error).message)
    }
  })
  const newest = Math.max(0, ...shown.map(one => one.seen))
  async function end({ id, host, text: statement }: Query) {
    const kill = `KILL QUERY ${id}` + (me.value!.nodes > 1 ? ` ON ${JSON.stringify(host)}` : '')
    if (!(await confirmed('End this query?', `${kill}\n\n-- ${statement}`))) return
    await query(kill, { isUrgent: true }).then(() => say(`Query ${id} ended`), error => say(error.message))
  }
  return <section>
    <h2>Running now</h2>
    {error && <p class="error" role="alert">{error}</p>}
    {!shown.length ? <p class="dim">Nothing runs at the moment.</p> : <div class="wide"><table>
      <thead><tr><th class="n">for</th>{me.value!.nodes > 1 && <th>node</th>}<th>database</th><th class="n">memory</th><th>query</th><th><span class="hidden-text">Actions</span></th></tr></thead>
      <tbody>{shown.map(one => <tr key={one.host + one.id} class={one.seen < newest || one.isKilled ? 'off' : ''}>
        <td class="n">{span(one.ms)}</td>{me.value!.nodes > 1 && <td>{one.host}</td>}<td>{one.database}</td><td class="n">{one.memory ? bytes(one.memory) : '–'}</td>
        <td class="statement"><code>{one.text}</code></td>
        <td class="actions"><Actions q={one.text} db={one.database} />
          {me.value!.admin && mayChange.value && <button class="ghost bad" disabled={one.seen < newest || one.isKilled} onClick={() => end(one)}>End it</button>}</td>
      </tr>)}</tbody>
    </table></div>}
  </section>
}

const Actions = ({ q, db, rp }: { q: string; db: string; rp?: string }) => <>
  <OpenQuery q={q} db={db} rp={rp} />
  <button class="ghost" onClick={() => copy(q, 'Query')}>Copy</button>
</>

type Statement = {
  text: string; database: string; calls: number; errors: number; total_ns: number; longest_ns: number; memory: number; last: number
  mean_ns: number; node?: Told<unknown>
  /** The slowest run, with the literals that `text` lacks. */
  example?: { q: string; rp: string } | null
}
const COLUMNS: [keyof Statement, string, (value: any) => string][] = [
  ['calls', 'calls', count], ['mean_ns', 'mean', ns => span(ns / 1e6)], ['longest_ns', 'longest', ns => span(ns / 1e6)],
  ['total_ns', 'total', ns => span(ns / 1e6)], ['memory', 'memory', bytes], ['errors', 'errors', count],
]

/** The same statement of several nodes is one. */
export function summed(all: Statement[]): Statement[] {
  const known = new Map<string, Statement>()
  for (const one of all) {
    const key = JSON.stringify([one.database, one.text])
    const sum = known.get(key)
    if (!sum) {
      known.set(key, { ...one })
      continue
    }
    if (one.example && (!sum.example || one.longest_ns > sum.longest_ns)) sum.example = one.example
    for (const column of ['calls', 'errors', 'total_ns'] as const) sum[column] += one[column]
    for (const column of ['longest_ns', 'memory', 'last'] as const) sum[column] = Math.max(sum[column], one[column])
  }
  return [...known.values()].map(one => ({ ...one, mean_ns: one.total_ns / one.calls }))
}

function Statistics() {
  const [all, setAll] = useState<Statement[]>([])
  const [by, setBy] = useState<keyof Statement>('total_ns')
  useEvery(STATISTICS_EVERY_MS, () => fromAllNodes<Statement>('statements').then(found => setAll(summed(found)), () => {}))
  const sorted = [...all].sort((a, b) => Number(b[by]) - Number(a[by])).slice(0, 100)
  return <section>
    <h2>Since the start <small>statements that differ in their values alone are one</small></h2>
    {!all.length ? <p class="dim">Nothing was asked yet.</p> : <div class="wide"><table>
      <thead><tr>
        {COLUMNS.map(([column, name]) => <th class="n" aria-sort={by === column ? 'descending' : undefined}>
          <button class="sort" onClick={() => setBy(column)}>{name}{by === column && ' ▾'}</button></th>)}
        <th>database</th><th>statement</th><th><span class="hidden-text">Actions</span></th>
      </tr></thead>
      <tbody>{sorted.map(one => <tr key={one.database + one.text}>
        {COLUMNS.map(([column, , show]) => <td class="n">{show(one[column])}</td>)}
        <td>{one.database}</td><td class="statement"><code>{one.text}</code></td>
        <td class="actions">{one.example && <Actions {...one.example} db={one.database} />}</td>
      </tr>)}</tbody>
    </table></div>}
  </section>
}

function Mine() {
  const [find, setFind] = useState('')
  const shown = queryHistory.value.filter(one => one.q.toLowerCase().includes(find.toLowerCase()))
  return <section>
    <h2>Mine <small>from this browser, kept in it alone</small></h2>
    {!queryHistory.value.length ? <p class="dim">What you run in Explore is listed here.</p> : <>
      <div class="bar">
        <input type="search" aria-label="Find one of my queries" placeholder="Find" value={find} onInput={event => setFind(event.currentTarget.value)} />
        <span class="space" /><button class="ghost" onClick={clearHistory}>Forget them</button>
      </div>
      <div class="wide"><table><tbody>{shown.map(one => <tr key={one.at}>
        <td>{stamp(one.at).slice(0, 19)}</td><td>{one.db}</td><td class="statement"><code>{one.q}</code></td><td class="actions"><Actions q={one.q} db={one.db} rp={one.rp} /></td>
      </tr>)}</tbody></table></div>
    </>}
  </section>
}
