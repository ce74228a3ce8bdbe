// Converts the series of a query result to chart lines.
import uPlot from 'uplot'
import type { Series, Value } from './api'
import { toEpochMs } from './format'
import { type Segment, splitAtGaps } from './segments'

/** One numeric column of one series, with summary statistics for the legend. */
export type Line = {
  label: string
  values: (number | null)[]
  /** The runs of points that have no gap between them. */
  segments: Segment[]
  color: string
  last: number | null
  min: number
  max: number
  mean: number
}
/** `x` has the timestamps in Unix seconds. `omitted` counts the lines dropped because of `LINES_MAX`. */
export type ChartData = { x: number[]; lines: Line[]; omitted: number }

/**
 * Above this many lines a chart is unreadable, so only the `TOP_LINES` with the highest last values are
 * drawn.
 */
const LINES_MAX = 100
const TOP_LINES = 50

/** Pairs of colors for the light and dark themes. */
const COLORS = [
  ['#0b7a75', '#3fd0c4'],
  ['#c2410c', '#ff9a62'],
  ['#1d4ed8', '#7ea6ff'],
  ['#a21caf', '#e38bef'],
  ['#4d7c0f', '#a6d854'],
  ['#b91c1c', '#ff8080'],
  ['#0369a1', '#5ec3f5'],
  ['#92400e', '#e0a458'],
  ['#6d28d9', '#b69bff'],
  ['#475569', '#a9b7c9'],
]

export const colorAt = (at: number, isDark: boolean) => COLORS[at % COLORS.length][isDark ? 1 : 0]

/** Returns `null` if there is nothing to plot. Labels omit tags that have the same value in every series. */
export function toChartData(series: Series[], isDark: boolean): ChartData | null {
  const varyingTags = new Set<string>()
  for (const { tags } of series)
    for (const [key, value] of Object.entries(tags ?? {}))
      if (value !== series[0].tags?.[key]) varyingTags.add(key)
  const hasSeveralMeasurements = new Set(series.map(entry => entry.name)).size > 1
  const groups: { x: number[]; lines: Line[] }[] = []
  for (const entry of series) {
    if (entry.columns[0] !== 'time') continue
    const numericColumns = entry.columns
      .map((_, at) => at)
      .slice(1)
      .filter(at => entry.values.some(row => typeof row[at] === 'number'))
    if (!numericColumns.length) continue
    const tags = Object.entries(entry.tags ?? {})
      .filter(([key]) => varyingTags.has(key))
      .map(([, value]) => value || '(none)')
      .join(' · ')
    const [x, columns] = toColumns(entry.values, numericColumns)
    groups.push({
      x,
      lines: numericColumns.map((at, index) => {
        const column = (numericColumns.length > 1 || !tags) && entry.columns[at]
        const label = [hasSeveralMeasurements && entry.name, tags, column].filter(Boolean).join(' · ')
        return { label, values: columns[index], segments: [], color: '', ...summary(columns[index]) }
      }),
    })
  }
  if (!groups.length) return null
  const allLines = groups.flatMap(group => group.lines)
  const topLines =
    allLines.length > LINES_MAX
      ? new Set([...allLines].sort((a, b) => (b.last ?? -Infinity) - (a.last ?? -Infinity)).slice(0, TOP_LINES))
      : null
  const visibleGroups = topLines
    ? groups
        .map(({ x, lines }) => ({ x, lines: lines.filter(line => topLines.has(line)) }))
        .filter(group => group.lines.length)
    : groups
  const lines = visibleGroups.flatMap(group => group.lines)
  lines.forEach((line, at) => (line.color = colorAt(at, isDark)))
  const x = alignTimes(visibleGroups, lines)
  for (const line of lines) line.segments = splitAtGaps(x, line.values)
  return { x, lines, omitted: allLines.length - lines.length }
}

/** Returns the timestamps in seconds and the values of each numeric column, in ascending time order. */
function toColumns(rows: Value[][], numericColumns: number[]): [number[], (number | null)[][]] {
  const x = rows.map(row => toEpochMs(row[0] as number | string) / 1000)
  const columns = numericColumns.map(at => rows.map(row => (typeof row[at] === 'number' ? row[at] : null)))
  if (x.length > 1 && x[0] > x[x.length - 1]) {
    x.reverse()
    columns.forEach(column => column.reverse())
  }
  return [x, columns]
}

function summary(values: (number | null)[]) {
  let [min, max, sum, count] = [Infinity, -Infinity, 0, 0]
  let last: number | null = null
  for (const value of values) {
    if (value === null) continue
    if (value < min) min = value
    if (value > max) max = value
    sum += value
    count++
    last = value
  }
  return { last, min, max, mean: count ? sum / count : NaN }
}

/**
 * Aligns all lines to one time axis and returns it. `GROUP BY time()` results are usually aligned already.
 */
function alignTimes(groups: { x: number[]; lines: Line[] }[], lines: Line[]): number[] {
  const first = groups[0].x
  const isSame = groups.every(
    ({ x }) =>
      x.length === first.length &&
      x[0] === first[0] &&
      x.at(-1) === first.at(-1) &&
      x.every((time, at) => time === first[at]),
  )
  if (isSame) return first
  const [x, ...columns] = uPlot.join(
    groups.map(group => [group.x, ...group.lines.map(line => line.values)] as uPlot.AlignedData),
  )
  lines.forEach((line, at) => (line.values = columns[at] as (number | null)[]))
  return x as number[]
}
