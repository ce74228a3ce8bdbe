// Rows of an answer. Only those in sight are in the page.
import { useMemo, useState } from 'preact/hooks'
import type { Answer, Value } from './api'
import { stamp } from './format'

const ROW_PX = 29
const ROWS_IN_SIGHT = 60
const ROWS_AHEAD = 10

export function Table({ answer }: { answer: Answer }) {
  const [top, setTop] = useState(0)
  const { head, rows } = useMemo(() => rowsOf(answer), [answer])
  const isTime = head.map(name => name === 'time')
  const first = Math.max(0, Math.floor(top / ROW_PX) - ROWS_AHEAD)
  const shown = rows.slice(first, first + ROWS_IN_SIGHT)
  const isNumber = (value: Value | undefined, at: number) => typeof value === 'number' && !isTime[at]
  const cell = (value: Value | undefined, at: number) => {
    if (value === null || value === undefined) return <i>null</i>
    return isTime[at] ? stamp(value as number | string) : String(value)
  }
  const space = (count: number) => <tr aria-hidden="true" style={{ height: `${count * ROW_PX}px` }} />
  return <div class="scroll grid" tabIndex={0} role="region" aria-label="Rows" onScroll={event => setTop(event.currentTarget.scrollTop)}>
    <table aria-rowcount={rows.length}>
      <thead><tr>{head.map((name, at) => <th class={isNumber(rows[0]?.[at], at) ? 'n' : ''}>{name}</th>)}</tr></thead>
      <tbody>
        {space(first)}
        {shown.map((row, index) => <tr key={first + index} aria-rowindex={first + index + 1}>
          {row.map((value, at) => <td class={isNumber(value, at) ? 'n' : ''}>{cell(value, at)}</td>)}
        </tr>)}
        {space(Math.max(0, rows.length - first - shown.length))}
      </tbody>
    </table>
  </div>
}

/** All series under one head; the measurement has a column where there are several. */
function rowsOf({ series }: Answer): { head: string[]; rows: (Value | undefined)[][] } {
  const tags = [...new Set(series.flatMap(one => Object.keys(one.tags ?? {})))]
  const columns = [...new Set(series.flatMap(one => one.columns))]
  const hasNames = new Set(series.map(one => one.name)).size > 1
  const rows: (Value | undefined)[][] = []
  for (const one of series) {
    const places = columns.map(column => one.columns.indexOf(column))
    const start = [...(hasNames ? [one.name] : []), ...tags.map(tag => one.tags?.[tag])]
    for (const row of one.values) rows.push([...start, ...places.map(at => (at < 0 ? null : row[at]))])
  }
  return { head: [...(hasNames ? ['name'] : []), ...tags, ...columns], rows }
}
