// The subscriptions on the Manage page, with the backlogs of durable ones.
import { useState } from 'preact/hooks'
import { DropButton, Form, type Row, queryRows, useRows } from '../admin'
import { query, quoteIdent, quoteString, records } from '../api'
import { confirmAndRun } from '../dialog'
import { countOf, formatBytes, formatCount, formatDuration } from '../format'
import { usePolling } from '../repeat'
import { databases, showToast } from '../session'

const POLL_MS = 5000
/** A subscription shows the first of these states that any of its queues has. */
const STATES = ['failed', 'retrying', 'paused', 'opening', 'sending', 'idle']

/** The queues of all nodes. The warnings say which are missing. */
type Backlogs = { queues: Row[]; warnings: string[] }

const loadBacklogs = (): Promise<Backlogs> =>
  query('SHOW SUBSCRIPTION BACKLOG', { skipsQueue: true }).then(
    result => ({ queues: records(result), warnings: result.warnings }),
    (error: Error) => ({ queues: [], warnings: [`Failed to load the backlogs: ${error.message}`] }),
  )

const isDurable = (subscription: Row) => subscription.mode === 'ALL DURABLE'
const sum = (rows: Row[], column: string) => rows.reduce((total, row) => total + (row[column] ?? 0), 0)
const rowsOf = (subscription: Row, rows: Row[]) =>
  rows.filter(
    row =>
      row.database === subscription.series &&
      row.retention_policy === subscription.retention_policy &&
      row.name === subscription.name,
  )

export function Subscriptions({ policies }: { policies: Row[] }) {
  const [rows, load] = useRows(() => queryRows('SHOW SUBSCRIPTIONS'))
  const [statistics] = useRows(() => queryRows("SHOW STATS FOR 'subscriber'"))
  const [backlogs, setBacklogs] = useState<Backlogs>({ queues: [], warnings: [] })
  const hasDurable = rows.some(isDurable)
  usePolling(POLL_MS, () => hasDurable && loadBacklogs().then(setBacklogs), [rows])
  return (
    <section>
      <h2>Subscriptions</h2>
      {hasDurable && backlogs.warnings.map(warning => <p class="notice">{warning}</p>)}
      {!rows.length ? (
        <p class="dim">No subscriptions. A subscription forwards every write to another server.</p>
      ) : (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>Database</th>
                <th>Name</th>
                <th>Destinations</th>
                <th class="n">Sent</th>
                <th class="n">Dropped</th>
                <th class="n">Failed</th>
                {hasDurable && (
                  <>
                    <th class="n">Backlog</th>
                    <th class="n">Age</th>
                    <th>State</th>
                  </>
                )}
                <th>
                  <span class="hidden-text">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {rows.map(row => {
                const [counters, queues] = [rowsOf(row, statistics), rowsOf(row, backlogs.queues)]
                const [sent, dropped] = isDurable(row)
                  ? [sum(queues, 'sent'), sum(queues, 'dropped') + sum(queues, 'rejected')]
                  : [sum(counters, 'pointsWritten'), sum(counters, 'pointsDropped')]
                return (
                  <tr>
                    <td>
                      {row.series}.{row.retention_policy}
                    </td>
                    <td>
                      {row.name}
                      {isDurable(row) && <small> durable</small>}
                    </td>
                    <td class="wrapped">{[].concat(row.destinations).join(', ')}</td>
                    <td class="n">{formatCount(sent)}</td>
                    <td class="n">{formatCount(dropped)}</td>
                    <td class="n">{formatCount(sum(counters, 'writeFailures'))}</td>
                    {hasDurable && <Backlog queues={queues} />}
                    <td class="actions">
                      <DropButton kind="subscription" target={row.name} onClick={() => drop(row, load)} />
                    </td>
                  </tr>
                )
              })}
            </tbody>
          </table>
        </div>
      )}
      <NewSubscription policies={policies} onCreated={load} />
    </section>
  )
}

/** The three cells that sum up the queues of one subscription. */
function Backlog({ queues }: { queues: Row[] }) {
  if (!queues.length) return <td colSpan={3} />
  const points = sum(queues, 'points')
  const worst = queues.reduce((a, b) => (STATES.indexOf(b.state) < STATES.indexOf(a.state) ? b : a))
  return (
    <>
      <td class="n">
        {countOf(points, 'point')}
        {points > 0 && <small> {formatBytes(sum(queues, 'bytes'))}</small>}
      </td>
      <td class="n">{points ? formatAge(Math.max(...queues.map(queue => queue.age_seconds))) : '–'}</td>
      <td class="wrapped">
        {worst.state}
        {worst.error && <span class="bad"> {worst.error}</span>}
      </td>
    </>
  )
}

const formatAge = (seconds: number) => (seconds < 60 ? `${seconds} s` : formatDuration(seconds * 1000))

async function drop(subscription: Row, onSuccess: () => void) {
  const { name, series: database, retention_policy: policy } = subscription
  let note
  if (isDurable(subscription)) {
    const { queues, warnings } = await loadBacklogs()
    const own = rowsOf(subscription, queues)
    const isComplete = !warnings.length && own.every(queue => !['failed', 'opening'].includes(queue.state))
    const points = countOf(sum(own, 'points'), 'point')
    note = `This discards its backlog of ${isComplete ? '' : 'at least '}${points}.`
  }
  const statement = `DROP SUBSCRIPTION ${quoteIdent(name)} ON ${quoteIdent(database)}.${quoteIdent(policy)}`
  await confirmAndRun('Drop subscription?', statement, { note, onSuccess })
}

function NewSubscription({ policies, onCreated }: { policies: Row[]; onCreated(): void }) {
  const sources = (databases.value ?? []).flatMap(database =>
    policies
      .filter(policy => policy.database === database)
      .sort((a, b) => Number(b.default) - Number(a.default)),
  )
  const create = ({ source, name, to, durable }: Record<string, string>) =>
    confirmAndRun(
      'Create subscription?',
      `CREATE SUBSCRIPTION ${quoteIdent(name)} ON ${source} DESTINATIONS ALL ${quoteString(to)}` +
        (durable ? ' DURABLE' : ''),
      {
        onSuccess({ warnings }) {
          if (warnings.length) showToast(warnings.join('; '))
          onCreated()
        },
      },
    )
  return (
    <Form label="Create subscription" onSubmit={create}>
      <select name="source" required aria-label="New subscription database and retention policy">
        {sources.map(({ database, name }) => (
          <option value={`${quoteIdent(database)}.${quoteIdent(name)}`}>
            {database}.{name}
          </option>
        ))}
      </select>
      <input name="name" required placeholder="name" aria-label="New subscription name" />
      <input
        name="to"
        required
        placeholder="http://host:8086"
        aria-label="Destination URL"
        autocomplete="off"
        pattern="(https?|udp)://.+"
      />
      <label class="tick" title="Keep the points on disk until the destination has them">
        <input type="checkbox" name="durable" /> Durable
      </label>
    </Form>
  )
}
