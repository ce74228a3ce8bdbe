// Turns the rows of a raw query into DELETE statements, and runs them after a review.
//
// A statement matches one point, because it names the retention policy, every tag key and the nanosecond.
// Only statements that were shown are run. The shell's `delete.rs` follows the same steps.
import type { PointQuery, QueryOptions, QueryResult, Series, Value } from './api'
import { query, quoteIdent, quoteString } from './api'
import { askConfirmation } from './dialog'
import { formatTimestamp, knownZone } from './format'
import type { QueryRun } from './pages/explore'
import { clearSchemaCache } from './schema'
import { showToast } from './session'

/** More statements than this cannot be reviewed, and a delete by time range serves better. */
const POINTS_MAX = 1000
/** A response without a warning has every write that is older than this. */
const REPLICA_LAG_MAX_MS = 5000
const SECOND_NS = 1_000_000_000n

/** `line` is the statement followed by the time and the selected columns of the point, for the review. */
type Delete = { statement: string; line: string }

const points = (count: number) => `${count} point${count === 1 ? '' : 's'}`
const literal = (value: Value) => (typeof value === 'string' ? JSON.stringify(value) : String(value))

/** Deletes the rows of `run` if the user confirms. Calls `onChange` if any statement was sent. */
export async function deleteRows(run: QueryRun, onChange: () => void) {
  const confirmed = await review(run).catch(error => {
    throw new Error(`Nothing was deleted: ${error.message}`)
  })
  if (!confirmed) return
  const total = points(confirmed.deletes.length)
  try {
    for (const [done, { statement }] of confirmed.deletes.entries()) {
      showToast(`Deleting ${done + 1} of ${total}`)
      await query(statement, { db: confirmed.db }).catch(error => {
        // The toast is also seen by a user who has left the page.
        showToast(`Failed after deleting ${done} of ${total}`)
        throw new Error(`Deleted ${done} of ${total}, then ${statement} failed: ${error.message}`)
      })
    }
    showToast(`Deleted ${total}`)
  } finally {
    clearSchemaCache()
    onChange()
  }
}

/** Returns the statements that the user confirmed, or `null`. Throws if they may not be exact. */
async function review(run: QueryRun) {
  const { result, params } = run
  const source = run.parsed.deletion
  if ('refusal' in source) throw new Error(source.refusal)
  if (result.rows > POINTS_MAX)
    throw new Error(`the query has more than ${POINTS_MAX} rows; narrow its WHERE clause`)
  const db = source.db ?? run.db
  const { rp, isReplicated } = await resolvePolicy(db, source.rp ?? (db === run.db ? run.rp : ''))
  const zone = knownZone(run.parsed.timeZone)
  const deletes = await plan(source, db, rp, zone)
  const current = await read(run.expanded.text, { db, rp, params, times: 'rfc3339' })
  if (deletes.length !== result.rows || contents(current) !== contents(result))
    throw new Error('the rows have changed; run the query again')
  const title = `Delete ${points(deletes.length)} from ${db}?`
  const note = 'All fields of these points are deleted, including those that are not shown.'
  const statements = deletes.map(({ line }) => line).join('\n')
  if (!(await askConfirmation(title, statements, { note, isDestructive: true }))) return null
  // A value may have been corrected, or a tag key added, since the review or on another replica.
  if (isReplicated) {
    showToast('Waiting for the replicas, to check the rows again')
    await new Promise(resolve => setTimeout(resolve, REPLICA_LAG_MAX_MS))
  }
  const lines = new Set((await plan(source, db, rp, zone)).map(({ line }) => line))
  if (!deletes.every(({ line }) => lines.has(line)))
    throw new Error('the rows changed during the review; run the query again')
  return { db, deletes }
}

/** Returns the rows as text that does not depend on their order. */
const contents = ({ series }: QueryResult) =>
  series
    .flatMap(({ tags, values }) => values.map(row => JSON.stringify([tags, row.map(literal)])))
    .sort()
    .join()

/** Returns the whole result. Throws on a warning, which may mean that rows are missing. */
async function read(q: string, options: QueryOptions) {
  const result = await query(q, { ...options, isReadOnly: true })
  if (result.warnings.length || result.isTruncated)
    throw new Error(result.warnings[0] ?? 'the result is truncated')
  return result
}

/** An empty name selects the default policy. */
async function resolvePolicy(db: string, name: string) {
  const [{ columns, values }] = (await read('SHOW RETENTION POLICIES', { db })).series
  const policy = values.find(row => (name ? row[0] === name : row[columns.indexOf('default')] === true))
  if (!policy) throw new Error(`database ${db} has no ${name || 'default'} retention policy`)
  return { rp: String(policy[0]), isReplicated: Number(policy[columns.indexOf('replicaN')]) !== 1 }
}

async function plan(source: PointQuery, db: string, rp: string, zone?: string): Promise<Delete[]> {
  const from = `${quoteIdent(rp)}.${quoteIdent(source.measurement)}`
  const { series } = await read(source.text, { db, rp, times: 'ns' })
  const keys = await tagKeys(db, from, series)
  return series.flatMap(entry => entry.values.map(row => toDelete(from, keys, entry, row, zone)))
}

/** Returns the tag keys that a statement must name to match one series of `found`. */
async function tagKeys(db: string, from: string, found: Series[]): Promise<string[]> {
  const names = async (q: string) =>
    (await read(q, { db })).series.flatMap(({ values }) => values.map(row => String(row[0])))
  const tags = found.flatMap(series => Object.entries(series.tags ?? {}))
  const keys = new Set([...(await names(`SHOW TAG KEYS FROM ${from}`)), ...tags.map(([key]) => key)])
  for (const key of keys) {
    checkSpelling(key)
    // In a condition, these mean the measurement and the timestamp, even with a cast.
    if (key === '_name' || /^time$/i.test(key)) throw new Error(`DELETE cannot match a tag named ${key}`)
  }
  // The keys are those of all policies, and DELETE refuses one that is only a field in this policy.
  for (const field of await names(`SHOW FIELD KEYS FROM ${from}`)) {
    if (!keys.has(field) || tags.some(([key, value]) => key === field && value)) continue
    const values = await names(`SHOW TAG VALUES FROM ${from} WITH KEY = ${quoteIdent(field)} LIMIT 1`)
    if (!values.length) keys.delete(field)
  }
  return [...keys].sort()
}

/** Refuses text that may name another series: responses replace invalid UTF-8, and the parser `\r`. */
function checkSpelling(text: string) {
  if (/[\uFFFD\p{Cc}]/u.test(text))
    throw new Error(`a name has invalid UTF-8 or a control character: ${text}`)
}

function toDelete(from: string, keys: string[], { tags, columns }: Series, row: Value[], zone?: string): Delete {
  // In an object, a missing tag named `constructor` would have a value.
  const tagValues = new Map(Object.entries(tags ?? {}))
  const terms = keys.map(key => `${quoteIdent(key)}::tag = ${quoteString(tagValues.get(key) ?? '')}`)
  const time = BigInt(row[0]!)
  const statement = `DELETE FROM ${from} WHERE ${[...terms, `time = ${time}`].join(' AND ')}`
  checkSpelling(statement)
  const cells = row.flatMap((value, at) => (at && value !== null ? [`${columns[at]}=${literal(value)}`] : []))
  return { statement, line: `${statement}; -- ${formatTimestamp(rfc3339(time), zone)} ${cells.join(', ')}` }
}

function rfc3339(ns: bigint): string {
  const fraction = ((ns % SECOND_NS) + SECOND_NS) % SECOND_NS
  const seconds = new Date(Number((ns - fraction) / SECOND_NS) * 1000).toISOString().slice(0, 19)
  return seconds + `.${String(fraction).padStart(9, '0')}`.replace(/\.?0*$/, '') + 'Z'
}
