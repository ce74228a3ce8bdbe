// Rows of an answer. Only those in sight are in the page.
import { useMemo, useState } from 'preact/hooks'
import type { Answer, Value } from './api'
import { stamp } from './format'
import { type Order, rowsOf, sortedRows } from './rows'

const ROW_PX = 29
const ROWS_IN_SIGHT = 60
const ROWS_AHEAD = 10

export function Table({ answer }: { answer: Answer }) {
  const [top, setTop] = useState(0)
  const [order, setOrder] = useState<(Order & { at: number }) | null>(null)
  const { head, rows: unsorted } = useMemo(() => rowsOf(answer.series), [answer])
  // The order outlives a refresh, but not a result with other columns.
  const active = order && head[order.at] === order.column ? order : null
  const rows = useMemo(() => (active ? sortedRows(unsorted, active.at, active) : unsorted), [unsorted, active])
  /** Cycles through ascending, descending and the server's order. */
  const sortBy = (at: number) =>
    setOrder(active?.at === at && active.isDescending ? null : { at, column: head[at], isDescending: active?.at === at })
  const isTime = head.map(name => name === 'time')
  const first = Math.max(0, Math.floor(top / ROW_PX) - ROWS_AHEAD)
  const shown = rows.slice(first, first + ROWS_IN_SIGHT)
  const isNumber = (value: Value | undefined, at: number) => ['number', 'bigint'].includes(typeof value) && !isTime[at]
  const cell = (value: Value | undefined, at: number) => {
    if (value === null || value === undefined) return <i>null</i>
    return isTime[at] ? stamp(value as number | string) : String(value)
  }
  const space = (count: number) => <tr aria-hidden="true" style={{ height: `${count * ROW_PX}px` }} />
  return <div class="scroll grid" tabIndex={0} role="region" aria-label="Rows" onScroll={event => setTop(event.currentTarget.scrollTop)}>
    <table aria-rowcount={rows.length}>
      <thead><tr>{head.map((name, at) => {
        const direction = active?.at !== at ? undefined : active.isDescending ? 'descending' : 'ascending'
        return <th class={isNumber(unsorted[0]?.[at], at) ? 'n' : ''} aria-sort={direction}>
          <button class="sort" title={`Sort by ${name}`} onClick={() => sortBy(at)}>
            {name}{direction && <span aria-hidden="true">{direction === 'ascending' ? ' ▴' : ' ▾'}</span>}</button></th>
      })}</tr></thead>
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
