// Parses time ranges from the URL and from user input, and computes chart axes. Times are in milliseconds.

export type Range = [from: number, to: number]

const UNIT_MS: Record<string, number> = { s: 1e3, m: 6e4, h: 36e5, d: 864e5, w: 6048e5 }
const UNIT_MONTHS: Record<string, number> = { mo: 1, y: 12 }

/** Accepted spellings of each unit. URLs use the first. */
const SPELLINGS = [
  's sec secs second seconds',
  'm min mins minute minutes',
  'h hr hrs hour hours',
  'd day days',
  'w week weeks',
  'mo month months',
  'y year years',
].map(names => names.split(' '))

/** Subtracts calendar months, clamping the day to the end of the target month. */
function monthsBefore(time: number, months: number): number {
  const date = new Date(time)
  const day = date.getUTCDate()
  date.setUTCMonth(date.getUTCMonth() - months)
  if (date.getUTCDate() !== day) date.setUTCDate(0)
  return date.getTime()
}

/** Resolves a time from the URL: `now`, `now-1h30m`, or epoch milliseconds. Returns NaN for anything else. */
export function resolveTime(text: string, now = Date.now()): number {
  if (!/^now(?:-(?:\d+(?:mo|[smhdwy]))+)?$/.test(text)) return Number(text)
  let time = now
  for (const [, count, unit] of text.matchAll(/(\d+)([a-z]+)/g))
    time =
      unit in UNIT_MS
        ? time - Number(count) * UNIT_MS[unit]
        : monthsBefore(time, Number(count) * UNIT_MONTHS[unit])
  return time
}

/** Converts a duration such as `1 hour 30 min` to `now-1h30m`. */
function parseDuration(text: string): string | null {
  if (!/^(?:\d+\s*[a-z]+\s*)+$/i.test(text)) return null
  let duration = ''
  for (const [, count, name] of text.matchAll(/(\d+)\s*([a-z]+)/gi)) {
    const unit = SPELLINGS.find(names => names.includes(name.toLowerCase()))?.[0]
    // "M" means months in Grafana and minutes in other tools.
    if (!unit || name === 'M') return null
    duration += count + unit
  }
  return 'now-' + duration
}

/** Converts `now`, `now-6h` or an ISO 8601 date with an optional time and offset to the URL format. */
function parseTime(text: string, isUtc: boolean): string | null {
  if (/^now$/i.test(text)) return 'now'
  if (/^now\s*-/i.test(text)) return parseDuration(text.replace(/^now\s*-\s*/i, ''))
  const parts = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[+-]\d\d:\d\d)?)?$/.exec(text)
  if (!parts) return null
  const [, date, hour = '0', rest = ':00', offset = isUtc ? 'Z' : ''] = parts
  const time = Date.parse(`${date}T${hour.padStart(2, '0')}${rest}${offset}`)
  // Date.parse would read February 30 as a day in March.
  return Number.isNaN(time) || !new Date(date).toISOString().startsWith(date) ? null : String(time)
}

/**
 * Parses a typed range: `90m`, `last 3 months`, `2026-12-01 to 2026-12-03 12:00`. A time without an offset is
 * in UTC or in the browser's zone, depending on `isUtc`. Returns null for an invalid or empty range.
 */
export function parseRange(
  text: string,
  isUtc: boolean,
  now = Date.now(),
): { from: string; to: string } | null {
  const [start, end = 'now', ...extra] = text.trim().split(/\s+(?:to|until|–|-(?=\s+(?:\d{4}-|now)))\s+/i)
  const from = (end === 'now' && parseDuration(start.replace(/^last\s*/i, ''))) || parseTime(start, isUtc)
  const to = parseTime(end, isUtc)
  return from && to && !extra.length && resolveTime(from, now) < resolveTime(to, now) ? { from, to } : null
}

const INTERVALS_SECONDS = [
  1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14_400, 21_600, 43_200, 86_400, 604_800,
]

/**
 * Returns the shortest `GROUP BY time()` interval, in seconds, that divides a range of `ms` into at most
 * `points` windows. The longest is 30 days.
 */
export const stepFor = (ms: number, points: number) =>
  INTERVALS_SECONDS.find(step => step * 1000 * points >= ms) ?? 2_592_000

/**
 * If the rows span less than this fraction of the query's time range, as with `WHERE time > 0`, the axis
 * shows only the rows' range. Otherwise the chart would be a thin sliver.
 */
const COVERAGE_MIN = 0.02
/** The margin on each side of the axis if all rows have the same timestamp. */
const SINGLE_TIME_MARGIN_MS = 30_000

/**
 * Returns the range of a chart's time axis: the query's bounds, widened to include every row. The time
 * picker's bounds always apply. Bounds in the query are ignored if the rows cover very little of them.
 */
export function axisRange(
  bounds: { from: number | null; to: number | null },
  rows: Range,
  usesPicker: boolean,
  now: number,
): Range {
  const [first, last] = rows
  const from = Math.min(bounds.from ?? first, first)
  const to = Math.max(bounds.to ?? (bounds.from === null ? last : now), last)
  if (from < to && (usesPicker || last - first >= (to - from) * COVERAGE_MIN)) return [from, to]
  return first < last ? rows : [first - SINGLE_TIME_MARGIN_MS, last + SINGLE_TIME_MARGIN_MS]
}
