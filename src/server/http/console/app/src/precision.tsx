// The unit of timestamps in line protocol.

/** The value of the `precision` parameter, its name, and the milliseconds in one unit. */
const PRECISIONS: [string, string, number?][] = [
  ['ns', 'nanoseconds', 1e-6],
  ['u', 'microseconds', 1e-3],
  ['ms', 'milliseconds', 1],
  ['s', 'seconds', 1e3],
  ['m', 'minutes', 6e4],
  ['h', 'hours', 36e5],
  ['auto', 'by magnitude'],
]

/** Converts a timestamp to milliseconds as the server does. Returns `null` if it is out of range. */
export function timestampMs(timestamp: string, precision: string): number | null {
  const units = Number(timestamp)
  const byMagnitude = [1e3, 1, 1e-3].find(unit => Math.abs(units * unit) < 5e12) ?? 1e-6
  const ms = units * (PRECISIONS.find(([value]) => value === precision)?.[2] ?? byMagnitude)
  return Math.abs(ms) * 1e6 <= 2 ** 63 ? ms : null
}

export function PrecisionPicker({ value, onChange }: { value: string; onChange(value: string): void }) {
  return (
    <label class="choice">
      Precision{' '}
      <select value={value} onChange={event => onChange(event.currentTarget.value)}>
        {PRECISIONS.map(([value, name]) => (
          <option value={value}>{name}</option>
        ))}
      </select>
    </label>
  )
}
