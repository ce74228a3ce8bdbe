// Loads measurements with their fields and tags, and caches them for 30 seconds, like the CLI.
import { queryColumn, quoteIdent, containsRegex, query, records } from './api'

/** `fields` maps each field key to its type. */
export type Measurement = { fields: Record<string, string>; tags: string[] }
export type Schema = { measurements: Record<string, Measurement>; hasMore: boolean }
export type Policy = { name: string; duration: string; isDefault: boolean }

/** The maximum number of measurements loaded at once. Rendering thousands would make the page slow. */
export const MEASUREMENTS_MAX = 100
const CACHE_TTL_MS = 30_000

const cache = new Map<string, { at: number; schema: Promise<Schema> }>()

/** Returns the schema of the first `MEASUREMENTS_MAX` measurements whose names contain `search`. */
export function schema(db: string, rp: string, search = ''): Promise<Schema> {
  const key = JSON.stringify([db, rp, search])
  const cached = cache.get(key)
  if (cached && Date.now() - cached.at < CACHE_TTL_MS) return cached.schema
  const pending = fetchSchema(db, rp, search)
  cache.set(key, { at: Date.now(), schema: pending })
  pending.catch(() => cache.delete(key))
  return pending
}

export const clearSchemaCache = () => cache.clear()

export async function policies(db: string): Promise<Policy[]> {
  const rows = records(await query('SHOW RETENTION POLICIES ON ' + quoteIdent(db)))
  return rows.map(row => ({ name: row.name, duration: row.duration, isDefault: row.default }))
}

async function fetchSchema(db: string, rp: string, search: string): Promise<Schema> {
  // SHOW MEASUREMENTS ignores the request's `rp` parameter, so the statement has to name the policy.
  const policy = rp || (await policies(db)).find(({ isDefault }) => isDefault)?.name
  if (!policy) return { measurements: {}, hasMore: false }
  const filter = search ? ` WITH MEASUREMENT =~ ${containsRegex(search)}` : ''
  const names = await queryColumn(
    `SHOW MEASUREMENTS ON ${quoteIdent(db)}.${quoteIdent(policy)}${filter} LIMIT ${MEASUREMENTS_MAX + 1}`,
    db,
  )
  const firstNames = names.slice(0, MEASUREMENTS_MAX)
  return {
    measurements: firstNames.length ? await describe(db, rp, firstNames) : {},
    hasMore: names.length > firstNames.length,
  }
}

/** Loads the field and tag keys of the named measurements. */
export async function describe(
  db: string,
  rp: string,
  names: string[],
): Promise<Record<string, Measurement>> {
  const from = ' FROM ' + names.map(quoteIdent).join(', ')
  const [fields, tags] = await Promise.all([
    query('SHOW FIELD KEYS' + from, { db, rp }),
    query('SHOW TAG KEYS' + from, { db, rp }),
  ])
  const measurements: Record<string, Measurement> = Object.fromEntries(
    names.map(name => [name, { fields: {}, tags: [] }]),
  )
  for (const series of fields.series)
    if (measurements[series.name]) measurements[series.name].fields = Object.fromEntries(series.values)
  for (const series of tags.series)
    if (measurements[series.name]) measurements[series.name].tags = series.values.map(row => String(row[0]))
  return measurements
}

/** Builds a query that plots a field, grouped by the given tags. */
export function chartQuery(measurement: string, field: string, type: string, tags: string[] = []): string {
  const where = 'WHERE time >= $from AND time < $to'
  if (type === 'string' || type === 'boolean')
    return `SELECT ${quoteIdent(field)} FROM ${quoteIdent(measurement)}\n${where} LIMIT 1000`
  const by = tags.map(tag => ', ' + quoteIdent(tag)).join('')
  return `SELECT mean(${quoteIdent(field)}) FROM ${quoteIdent(measurement)}\n${where}\nGROUP BY time($step)${by} FILL(none)`
}
