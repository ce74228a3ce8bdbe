// A virtualized result table, which renders only the rows near the viewport.
import { useMemo, useState } from 'preact/hooks'
import type { QueryResult, Value } from './api'
import { formatTimestamp } from './format'
import { type SortOrder, toTable, sortedRows } from './rows'

const ROW_PX = 29
const RENDERED_ROWS = 60
const OVERSCAN_ROWS = 10

export function Table({ result, zone }: { result: QueryResult; zone?: string }) {
  const [top, setTop] = useState(0)
  const [order, setOrder] = useState<(SortOrder & { at: number }) | null>(null)
  const { head, rows: unsorted } = useMemo(() => toTable(result.series), [result])
  // The sort order survives a refresh, but is ignored if the columns change.
  const active = order && head[order.at] === order.column ? order : null
  const rows = useMemo(
    () => (active ? sortedRows(unsorted, active.at, active) : unsorted),
    [unsorted, active],
  )
  /** Cycles through ascending, descending and the server's order. */
  const sortBy = (at: number) =>
    setOrder(
      active?.at === at && active.isDescending
        ? null
        : { at, column: head[at], isDescending: active?.at === at },
    )
  const isTime = head.map(name => name === 'time')
  const first = Math.max(0, Math.floor(top / ROW_PX) - OVERSCAN_ROWS)
  const visible = rows.slice(first, first + RENDERED_ROWS)
  const isNumber = (value: Value | undefined, at: number) =>
    ['number', 'bigint'].includes(typeof value) && !isTime[at]
  const cell = (value: Value | undefined, at: number) => {
    if (value === null || value === undefined) return <i>null</i>
    return isTime[at] ? formatTimestamp(value as number | string, zone) : String(value)
  }
  const spacer = (count: number) => <tr aria-hidden="true" style={{ height: `${count * ROW_PX}px` }} />
  return (
    <div
      class="scroll grid"
      tabIndex={0}
      role="region"
      aria-label="Rows"
      onScroll={event => setTop(event.currentTarget.scrollTop)}
    >
      <table aria-rowcount={rows.length}>
        <thead>
          <tr>
            {head.map((name, at) => {
              const direction =
                active?.at !== at ? undefined : active.isDescending ? 'descending' : 'ascending'
              return (
                <th class={isNumber(unsorted[0]?.[at], at) ? 'n' : ''} aria-sort={direction}>
                  <button class="sort" title={`Sort by ${name}`} onClick={() => sortBy(at)}>
                    {name}
                    {direction && <span aria-hidden="true">{direction === 'ascending' ? ' ▴' : ' ▾'}</span>}
                  </button>
                </th>
              )
            })}
          </tr>
        </thead>
        <tbody>
          {spacer(first)}
          {visible.map((row, index) => (
            <tr key={first + index} aria-rowindex={first + index + 1}>
              {row.map((value, at) => (
                <td class={isNumber(value, at) ? 'n' : ''}>{cell(value, at)}</td>
              ))}
            </tr>
          ))}
          {spacer(Math.max(0, rows.length - first - visible.length))}
        </tbody>
      </table>
    </div>
  )
}
