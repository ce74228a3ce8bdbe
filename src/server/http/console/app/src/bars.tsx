// The bar chart, for calendar windows and results without a time axis. Bars keep the server's order.
import type { Parsed, Series, Value } from './api'
import { formatCount, formatNumber, formatTimestamp } from './format'
import { colorAt } from './lines'
import { isDark } from './session'

/** The chart is not virtualized, so it needs a lower limit than the table. */
const BARS_MAX = 500

type Bar = { labels: Map<string, string>; column: string; value: number | null }
type BarData = { bars: Bar[]; omitted: number }

const isNumber = (value: Value) => typeof value === 'number' || typeof value === 'bigint'

/** Returns a bar for each number, or `null` if the result has none or is better drawn as lines. */
export function toBars(series: Series[], parsed: Parsed, zone?: string): BarData | null {
  const isCalendar = parsed.windows === 'calendar'
  const hasTimeAxis =
    parsed.windows ||
    'measurement' in parsed.deletion ||
    series.some(({ values }) => values.some(row => row[0] !== values[0][0]))
  if ((hasTimeAxis && !isCalendar) || series.some(({ columns }) => columns[0] !== 'time')) return null
  const hasNames = series.some(({ name }) => name !== series[0].name)
  const bars: Bar[] = []
  let count = 0
  for (const { name, tags, columns, values } of series) {
    const indexes = [...columns.keys()].slice(1)
    const measures = indexes.filter(
      at => !parsed.dateParts.includes(columns[at]) && values.some(row => isNumber(row[at])),
    )
    count += measures.length * values.length
    for (const row of values) {
      if (!measures.length || bars.length >= BARS_MAX) break
      const labels = new Map(Object.entries({ ...(hasNames && { measurement: name }), ...tags }))
      if (isCalendar) labels.set('time', formatTimestamp(row[0] as number, zone).replace(' 00:00:00', ''))
      for (const at of indexes)
        if (!measures.includes(at) && row[at] !== null) labels.set(columns[at], String(row[at]))
      for (const at of measures)
        bars.push({ labels, column: columns[at], value: isNumber(row[at]) ? Number(row[at]) : null })
    }
  }
  return bars.length ? { bars, omitted: count - bars.length } : null
}

export function Bars({ bars, omitted }: BarData) {
  const keys = [...new Set(bars.flatMap(bar => [...bar.labels.keys()]))]
  const columns = [...new Set(bars.map(bar => bar.column))]
  const values = bars.map(bar => bar.value ?? 0)
  const [min, max] = [Math.min(0, ...values), Math.max(0, ...values)]
  const percent = (length: number) => `${(length / (max - min || 1)) * 100}%`
  return (
    <>
      {omitted > 0 && (
        <p class="notice">
          Showing the first {bars.length} values; {formatCount(omitted)} more are in the table.
        </p>
      )}
      <div class="scroll bars" tabIndex={0} role="region" aria-label="Bar chart">
        <table>
          <thead>
            <tr>
              {keys.map(key => (
                <th>{key}</th>
              ))}
              {columns.length > 1 && <th>column</th>}
              <th class="n">{columns.length > 1 ? 'value' : columns[0]}</th>
              <th aria-hidden="true" />
            </tr>
          </thead>
          <tbody>
            {bars.map(({ labels, column, value }) => (
              <tr>
                {keys.map(key => (
                  <td>{labels.get(key) || '(none)'}</td>
                ))}
                {columns.length > 1 && <td>{column}</td>}
                <td class="n">{Number.isSafeInteger(value) ? formatCount(value!) : formatNumber(value)}</td>
                <td class="track" aria-hidden="true">
                  {value !== null && (
                    <div
                      style={{
                        marginLeft: percent(Math.min(value, 0) - min),
                        width: percent(Math.abs(value)),
                        background: colorAt(columns.indexOf(column), isDark.value),
                      }}
                    />
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </>
  )
}
