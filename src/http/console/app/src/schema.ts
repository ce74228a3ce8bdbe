// Measurements with their fields and tags, remembered half a minute as the shell does.
import { column, ident, pattern, query, records } from './api'

export type Measurement = { fields: Record<string, string>; tags: string[] }
export type Schema = { measurements: Record<string, Measurement>; hasMore: boolean }
export type Policy = { name: string; duration: string; isDefault: boolean }

/** Measurements asked for at once: a large server has many thousand, and a page of them would stutter. */
export const MEASUREMENTS_MAX = 100
const KEPT_MS = 30_000

const kept = new Map<string, { at: number; schema: Promise<Schema> }>()

/** Of the first measurements, or of those whose names contain a text. */
export function schema(db: string, rp: string, find = ''): Promise<Schema> {
  const key = JSON.stringify([db, rp, find])
  const known = kept.get(key)
  if (known && Date.now() - known.at < KEPT_MS) return known.schema
  const asked = ask(db, rp, find)
  kept.set(key, { at: Date.now(), schema: asked })
  asked.catch(() => kept.delete(key))
  return asked
}

export const forgetSchema = () => kept.clear()

export async function policies(db: string): Promise<Policy[]> {
  const rows = records(await query('SHOW RETENTION POLICIES ON ' + ident(db)))
  return rows.map(row => ({ name: row.name, duration: row.duration, isDefault: row.default }))
}

async function ask(db: string, rp: string, find: string): Promise<Schema> {
  // SHOW MEASUREMENTS ignores the request's policy, so the statement has to name it.
  const policy = rp || (await policies(db)).find(one => one.isDefault)?.name
  if (!policy) return { measurements: {}, hasMore: false }
  const filter = find ? ` WITH MEASUREMENT =~ ${pattern(find)}` : ''
  const names = await column(`SHOW MEASUREMENTS ON ${ident(db)}.${ident(policy)}${filter} LIMIT ${MEASUREMENTS_MAX + 1}`, db)
  const shown = names.slice(0, MEASUREMENTS_MAX)
  return { measurements: shown.length ? await describe(db, rp, shown) : {}, hasMore: names.length > shown.length }
}

export async function describe(db: string, rp: string, names: string[]): Promise<Record<string, Measurement>> {
  const from = ' FROM ' + names.map(ident).join(', ')
  const [fields, tags] = await Promise.all([query('SHOW FIELD KEYS' + from, { db, rp }), query('SHOW TAG KEYS' + from, { db, rp })])
  const all: Record<string, Measurement> = Object.fromEntries(names.map(name => [name, { fields: {}, tags: [] }]))
  for (const series of fields.series) if (all[series.name]) all[series.name].fields = Object.fromEntries(series.values)
  for (const series of tags.series) if (all[series.name]) all[series.name].tags = series.values.map(row => String(row[0]))
  return all
}

/** The query that draws a field, a line for each value of the tags. */
export function chartOf(measurement: string, field: string, type: string, tags: string[] = []): string {
  const where = 'WHERE time >= $from AND time < $to'
  if (type === 'string' || type === 'boolean')
    return `SELECT ${ident(field)} FROM ${ident(measurement)}\n${where} LIMIT 1000`
  const by = tags.map(tag => ', ' + ident(tag)).join('')
  return `SELECT mean(${ident(field)}) FROM ${ident(measurement)}\n${where}\nGROUP BY time($step)${by} FILL(none)`
}
