// Converts a query result to table rows or JSON.
import type { Series, Value } from './api'
import { toEpochMs } from './format'

export type Row = (Value | undefined)[]
export type SortOrder = { column: string; isDescending: boolean }

/** Merges all series into one table. Adds a `name` column if there are several measurements. */
export function toTable(series: Series[]): { head: string[]; rows: Row[] } {
  const tags = [...new Set(series.flatMap(entry => Object.keys(entry.tags ?? {})))]
  const columns = [...new Set(series.flatMap(entry => entry.columns))]
  const hasNames = new Set(series.map(entry => entry.name)).size > 1
  const rows: Row[] = []
  for (const entry of series) {
    const indexes = columns.map(column => entry.columns.indexOf(column))
    const start = [...(hasNames ? [entry.name] : []), ...tags.map(tag => entry.tags?.[tag])]
    for (const row of entry.values) rows.push([...start, ...indexes.map(at => (at < 0 ? null : row[at]))])
  }
  return { head: [...(hasNames ? ['name'] : []), ...tags, ...columns], rows }
}

/**
 * Converts an RFC 3339 time to Unix nanoseconds for sorting. The strings do not sort correctly, because their
 * fractions and offsets vary. Returns an invalid time unchanged.
 */
function nanoseconds(time: string): bigint | string {
  const seconds = toEpochMs(time.replace(/\.\d+/, '')) / 1000
  const fraction = /\.(\d+)/.exec(time)?.[1] ?? ''
  return Number.isInteger(seconds) ? BigInt(seconds) * 1_000_000_000n + BigInt(fraction.padEnd(9, '0')) : time
}

const collator = new Intl.Collator('en', { numeric: true })

/** Numbers sort before strings. */
function compare(a: NonNullable<Value>, b: NonNullable<Value>): number {
  if (typeof a === 'string') return typeof b === 'string' ? collator.compare(a, b) : 1
  if (typeof b === 'string') return -1
  return a < b ? -1 : a > b ? 1 : 0
}

/** Sorts stably by the column at an index. Nulls come last in both directions. */
export function sortedRows(rows: Row[], at: number, { column, isDescending }: SortOrder): Row[] {
  const keyed = rows.map(row => {
    const value = row[at] ?? null
    return { row, key: column === 'time' && typeof value === 'string' ? nanoseconds(value) : value }
  })
  const sign = isDescending ? -1 : 1
  keyed.sort(({ key: a }, { key: b }) =>
    a === null || b === null ? Number(a === null) - Number(b === null) : sign * compare(a, b),
  )
  return keyed.map(({ row }) => row)
}

/** Formats the first `rowsMax` rows in the layout of a `/query` response, one row per line. */
export function toJson(series: Series[], rowsMax: number): string {
  const list = (items: string[], indent: string) =>
    items.length ? `[\n${items.map(item => `${indent}  ${item}`).join(',\n')}\n${indent}]` : '[]'
  const value = (cell: Value) => (typeof cell === 'bigint' ? String(cell) : JSON.stringify(cell))
  const statements = new Map<number, string[]>()
  let remaining = rowsMax
  for (const { statement = 0, name, tags, columns, values } of series) {
    if (remaining <= 0) break
    const rows = values.slice(0, remaining).map(row => `[${row.map(value).join(', ')}]`)
    remaining -= rows.length
    const fields = Object.entries({ name, tags, columns }).filter(([, field]) => field !== undefined)
    const head = fields.map(([key, field]) => `"${key}": ${JSON.stringify(field)}`).join(', ')
    if (!statements.has(statement)) statements.set(statement, [])
    statements.get(statement)!.push(`{${head}, "values": ${list(rows, '    ')}}`)
  }
  const results = [...statements].map(
    ([id, seriesJson]) => `{"statement_id": ${id}, "series": ${list(seriesJson, '  ')}}`,
  )
  return `{"results": ${list(results, '')}}`
}
