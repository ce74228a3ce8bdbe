// Formats numbers, sizes and times for display.
import { signal } from '@preact/signals'

/** Whether times are shown in UTC instead of the browser's time zone. */
export const isUtc = signal(localStorage.getItem('tidemark-utc') === 'true')

const SCALES: [number, string][] = [
  [1e12, ' T'],
  [1e9, ' G'],
  [1e6, ' M'],
  [1e4, ' k'],
]

/** Formats a number with about three significant digits. Other values are converted to strings. */
export function formatNumber(value: unknown): string {
  if (value === null || value === undefined) return '–'
  if (typeof value !== 'number') return String(value)
  if (!Number.isFinite(value)) return '–'
  const size = Math.abs(value)
  for (const [scale, unit] of SCALES)
    if (size >= scale) return (value / (unit === ' k' ? 1e3 : scale)).toFixed(unit === ' k' ? 1 : 2) + unit
  if (value === 0) return '0'
  if (size >= 100) return value.toFixed(1).replace('.0', '')
  return size >= 10 ? value.toFixed(1) : value.toPrecision(3)
}

export const formatCount = (value: number) => value.toLocaleString('en')

/** Formats a count with a noun whose plural ends in "s". */
export const countOf = (count: number, noun: string) =>
  `${formatCount(count)} ${noun}${count === 1 ? '' : 's'}`

export function formatBytes(value = 0): string {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB']
  let at = 0
  while (value >= 1024 && at < units.length - 1) {
    value /= 1024
    at++
  }
  return `${at && value < 100 ? value.toFixed(1) : Math.round(value)} ${units[at]}`
}

/** Formats a duration given in milliseconds. */
export function formatDuration(ms: number): string {
  if (ms < 1) return `${(ms * 1000).toFixed(0)} µs`
  if (ms < 1000) return `${ms < 10 ? ms.toFixed(1) : ms.toFixed(0)} ms`
  const seconds = ms / 1000
  if (seconds < 60) return `${seconds < 10 ? seconds.toFixed(1) : seconds.toFixed(0)} s`
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`
}

const GO_UNITS: Record<string, number> = { h: 36e5, m: 6e4, s: 1e3, ms: 1, µs: 1e-3, ns: 1e-6 }

/** Parses a Go duration such as `1h0m0s` into milliseconds. */
export const durationMs = (text: string) =>
  [...text.matchAll(/([\d.]+)(ms|µs|ns|h|m|s)/g)].reduce(
    (sum, [, number, unit]) => sum + Number(number) * GO_UNITS[unit],
    0,
  )

/** Converts an RFC 3339 string to epoch milliseconds. Numbers are returned unchanged. */
export const toEpochMs = (time: number | string) => (typeof time === 'number' ? time : Date.parse(time))

/** Returns the name of the zone in which times are shown, unless a query has its own. */
export const selectedZone = () => (isUtc.value ? 'UTC' : new Intl.DateTimeFormat().resolvedOptions().timeZone)

/** Returns the name of a time zone if the browser knows it. */
export function knownZone(timeZone: string | null): string | undefined {
  try {
    return timeZone && new Intl.DateTimeFormat('sv', { timeZone }).format() ? timeZone : undefined
  } catch {
    return undefined
  }
}

/** Formats a date and time in `timeZone`, or else in the selected one. Strings keep their nanoseconds. */
export function formatTimestamp(time: number | string, timeZone?: string): string {
  const date = new Date(toEpochMs(time))
  if (isNaN(+date)) return String(time)
  const text =
    isUtc.value && !timeZone
      ? date.toISOString().slice(0, 19).replace('T', ' ')
      : date.toLocaleString('sv', timeZone ? { timeZone } : undefined)
  const fraction =
    typeof time === 'string'
      ? (/\.\d+/.exec(time)?.[0] ?? '')
      : +date % 1000
        ? '.' + String(+date % 1000).padStart(3, '0')
        : ''
  return text + fraction
}

export const formatTimeOfDay = (time: number) => formatTimestamp(Math.floor(time / 1000) * 1000).slice(11)
