// Series of an answer as the lines of a chart.
import uPlot from 'uplot'
import type { Series, Value } from './api'
import { timeOf } from './format'
import { type Segment, segmentsOf } from './segments'

export type Line = {
  label: string; values: (number | null)[]; segments: Segment[]; color: string; last: number | null; min: number; max: number; mean: number
}
export type Lines = { x: number[]; lines: Line[]; left: number }

/** Lines beyond this are too many to tell apart: then those with the greatest last values are drawn. */
const LINES_MAX = 100
const LINES_OF_MANY = 50

/** For light and dark pages. */
const COLORS = [
  ['#0b7a75', '#3fd0c4'], ['#c2410c', '#ff9a62'], ['#1d4ed8', '#7ea6ff'], ['#a21caf', '#e38bef'], ['#4d7c0f', '#a6d854'],
  ['#b91c1c', '#ff8080'], ['#0369a1', '#5ec3f5'], ['#92400e', '#e0a458'], ['#6d28d9', '#b69bff'], ['#475569', '#a9b7c9'],
]

/** `null` where nothing can be drawn. Tags that are the same everywhere do not stand in the labels. */
export function linesOf(series: Series[], isDark: boolean): Lines | null {
  const varied = new Set<string>()
  for (const { tags } of series) for (const [key, value] of Object.entries(tags ?? {})) if (value !== series[0].tags?.[key]) varied.add(key)
  const hasNames = new Set(series.map(one => one.name)).size > 1
  const tables: { x: number[]; lines: Line[] }[] = []
  for (const one of series) {
    if (one.columns[0] !== 'time') continue
    const numeric = one.columns.map((_, at) => at).slice(1).filter(at => one.values.some(row => typeof row[at] === 'number'))
    if (!numeric.length) continue
    const tags = Object.entries(one.tags ?? {}).filter(([key]) => varied.has(key)).map(([, value]) => value || '(none)').join(' · ')
    const [x, columns] = columnsOf(one.values, numeric)
    tables.push({
      x,
      lines: numeric.map((at, index) => {
        const label = [hasNames && one.name, tags, (numeric.length > 1 || !tags) && one.columns[at]].filter(Boolean).join(' · ')
        return { label, values: columns[index], segments: [], color: '', ...summary(columns[index]) }
      }),
    })
  }
  if (!tables.length) return null
  const all = tables.flatMap(table => table.lines)
  const shown = all.length > LINES_MAX ? new Set([...all].sort((a, b) => (b.last ?? -Infinity) - (a.last ?? -Infinity)).slice(0, LINES_OF_MANY)) : null
  const kept = shown ? tables.map(({ x, lines }) => ({ x, lines: lines.filter(line => shown.has(line)) })).filter(table => table.lines.length) : tables
  const lines = kept.flatMap(table => table.lines)
  lines.forEach((line, at) => (line.color = COLORS[at % COLORS.length][isDark ? 1 : 0]))
  const x = aligned(kept, lines)
  for (const line of lines) line.segments = segmentsOf(x, line.values)
  return { x, lines, left: all.length - lines.length }
}

function columnsOf(rows: Value[][], numeric: number[]): [number[], (number | null)[][]] {
  const x = rows.map(row => timeOf(row[0] as number | string) / 1000)
  const columns = numeric.map(at => rows.map(row => (typeof row[at] === 'number' ? row[at] : null)))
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

/** Gives all lines the same times. Those of windows mostly have them. */
function aligned(tables: { x: number[]; lines: Line[] }[], lines: Line[]): number[] {
  const first = tables[0].x
  const isSame = tables.every(({ x }) => x.length === first.length && x[0] === first[0] && x.at(-1) === first.at(-1) && x.every((time, at) => time === first[at]))
  if (isSame) return first
  const [x, ...columns] = uPlot.join(tables.map(table => [table.x, ...table.lines.map(line => line.values)] as uPlot.AlignedData))
  lines.forEach((line, at) => (line.values = columns[at] as (number | null)[]))
  return x as number[]
}
