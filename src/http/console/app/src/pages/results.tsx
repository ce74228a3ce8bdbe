// The answer to a query: its figures, and chart or table.
import { useMemo, useState } from 'preact/hooks'
import { go, route } from '../address'
import { type Answer, ROWS_MAX, query } from '../api'
import { Chart } from '../chart'
import { RefreshChoice } from '../controls'
import { bytes, count, short, span, stamp, timeOf } from '../format'
import { type Lines, linesOf } from '../lines'
import { OtherPolicies } from '../policy-choice'
import { jsonOf } from '../rows'
import { copy, isDark } from '../session'
import { Table } from '../table'
import { type Range, axisRange } from '../time-range'
import type { Shown } from './explore'

const HOUR_MS = 3_600_000
/** Unlike the table, the JSON view puts every row in the page. */
const JSON_ROWS_MAX = 2000
const VIEWS = new Map([['chart', 'Chart'], ['table', 'Table'], ['json', 'JSON']])

type ResultsProps = { shown: Shown; isOld: boolean; onSave(): void }

export function Results({ shown, isOld, onSave }: ResultsProps) {
  const { answer, step, parsed, expanded: { usesPicker, usesStep } } = shown
  const drawn = useMemo(() => linesOf(answer.series, isDark.value), [answer, isDark.value])
  const chosen = VIEWS.has(route.value.view) ? route.value.view : 'chart'
  const view = chosen === 'chart' && !drawn ? 'table' : chosen
  // The picker has no effect on a query with its own time range, so zooming changes only the axis.
  const [zoom, setZoom] = useState<Range | null>(null)
  const move = (start: number, end: number) => {
    const [from, to] = [Math.round(start), Math.round(end)]
    if (usesPicker) go({ from: String(from), to: String(to) })
    else if (from < to) setZoom([from, to])
  }
  const axis = drawn && (zoom ?? axisRange(parsed, [drawn.x[0] * 1000, drawn.x.at(-1)! * 1000], usesPicker, shown.at))
  const figures = [
    `${count(answer.series.length)} series`, `${count(answer.rows)} rows`, span(answer.ms), bytes(answer.bytes),
    usesStep && `a point every ${span(step * 1000)}`, drawn && !usesPicker && 'time picker not used',
    answer.isCut && `cut after ${count(ROWS_MAX)} rows: CSV has them all`,
  ].filter(Boolean)
  return <>
    <div class="bar results">
      <div class="tabs" role="tablist">
        {[...VIEWS].map(([name, label]) => <button role="tab" aria-selected={view === name} disabled={name === 'chart' && !drawn}
          onClick={() => go({ view: name }, 'replace')}>{label}</button>)}
      </div>
      <span class="facts">{isOld && 'Of the query before: '}{figures.join(' · ')}</span>
      {zoom && view === 'chart' && <button class="ghost" onClick={() => setZoom(null)}>Reset zoom</button>}
      {axis && view === 'chart' && <Moves range={usesPicker ? [shown.from, shown.to] : axis} onMove={move} />}
      {parsed.effect === 'read' && <><RefreshChoice /><button class="ghost" onClick={onSave}>CSV</button></>}
    </div>
    {answer.notes.map(note => <p class="notice">{note}</p>)}
    {!answer.rows ? <Nothing shown={shown} />
      : view === 'json' ? <Json answer={answer} />
      : view === 'chart' && axis ? <Drawn drawn={drawn} shown={shown} axis={axis} onZoom={move} />
      : <Table answer={answer} />}
  </>
}

function Json({ answer }: { answer: Answer }) {
  const text = useMemo(() => jsonOf(answer.series, JSON_ROWS_MAX), [answer])
  return <>
    <p class="dim">{answer.rows > JSON_ROWS_MAX && `Showing the first ${count(JSON_ROWS_MAX)} of ${count(answer.rows)} rows. `}
      <button class="link" onClick={() => copy(jsonOf(answer.series, Infinity), 'JSON')}>Copy all as JSON</button></p>
    <pre class="json" tabIndex={0} role="region" aria-label="Result as JSON">{text}</pre>
  </>
}

/** For fingers, which cannot drag over a chart, and for everybody else. */
function Moves({ range: [from, to], onMove: show }: { range: Range; onMove(from: number, to: number): void }) {
  const length = to - from
  return <div class="moves" role="group" aria-label="Time">
    <button class="ghost" title="Earlier" aria-label="Earlier" onClick={() => show(from - length / 2, to - length / 2)}>‹</button>
    <button class="ghost" title="Later" aria-label="Later" onClick={() => show(from + length / 2, to + length / 2)}>›</button>
    <button class="ghost" title="Closer" aria-label="Closer" onClick={() => show(from + length / 4, to - length / 4)}>+</button>
    <button class="ghost" title="Wider" aria-label="Wider" onClick={() => show(from - length / 2, to + length / 2)}>−</button>
  </div>
}

type DrawnProps = { drawn: Lines; shown: Shown; axis: Range; onZoom(from: number, to: number): void }

function Drawn({ drawn, shown, axis, onZoom }: DrawnProps) {
  // Lines are hidden by name, so that they stay hidden when the result is refreshed.
  const [hidden, setHidden] = useState<string[]>([])
  const [focus, setFocus] = useState<number | null>(null)
  const { lines, x } = drawn
  const names = useMemo(() => lines.map(({ label }, at) => `${lines.slice(0, at).filter(other => other.label === label).length} ${label}`), [lines])
  const off = useMemo(() => new Set(names.flatMap((name, at) => (hidden.includes(name) ? [at] : []))), [names, hidden])
  const order = useMemo(() => lines.map((_, at) => at).sort((a, b) => (lines[b].last ?? -Infinity) - (lines[a].last ?? -Infinity)), [lines])
  const isOpen = shown.expanded.usesStep && x.length > 0 && (x[x.length - 1] + shown.step) * 1000 > shown.to

  /** A click shows one line alone, and again all; with Ctrl it switches the line. */
  const toggle = (at: number, isOne: boolean) => {
    const next = new Set(off)
    if (isOne) {
      if (!next.delete(at)) next.add(at)
    } else {
      const isAlone = !off.has(at) && off.size === lines.length - 1
      next.clear()
      if (!isAlone) lines.forEach((_, other) => other !== at && next.add(other))
    }
    setHidden([...next].map(at => names[at]))
  }
  return <>
    <Chart x={x} lines={lines} hidden={off} focus={focus} range={[axis[0] / 1000, axis[1] / 1000]} isOpen={isOpen} height={innerWidth < 700 ? 240 : 330}
      onZoom={onZoom} />
    {drawn.left > 0 && <p class="notice">The {lines.length} lines with the greatest last values; {count(drawn.left)} more are in the table.</p>}
    <div class="scroll legend" tabIndex={0} role="region" aria-label="Series">
      <table>
        <thead><tr><th>Series <small>click: alone, Ctrl-click: on or off</small></th><th>last</th><th>min</th><th>mean</th><th>max</th></tr></thead>
        <tbody>{order.map(at => {
          const line = lines[at]
          return <tr key={at} class={off.has(at) ? 'off' : ''} onMouseEnter={() => setFocus(at)} onMouseLeave={() => setFocus(null)}>
            <td><button class="name" aria-pressed={!off.has(at)} onClick={event => toggle(at, event.ctrlKey || event.metaKey)}>
              <i style={{ background: line.color }} />{line.label}</button></td>
            {[line.last, line.min, line.mean, line.max].map(value => <td>{short(value)}</td>)}
          </tr>
        })}</tbody>
      </table>
    </div>
  </>
}

/** An empty answer asks a question of its own: where is the data? */
function Nothing({ shown: { db, rp, parsed, expanded } }: { shown: Shown }) {
  const [newest, setNewest] = useState<string | number | null | undefined>(undefined)
  const measurement = parsed.source
  useMemo(() => {
    if (measurement) query(`SELECT * FROM ${measurement} ORDER BY time DESC LIMIT 1`, { db, rp, isReadOnly: true })
      .then(answer => setNewest((answer.series[0]?.values[0][0] ?? null) as number | null), () => {})
  }, [measurement])
  if (!measurement) return <p class="dim">Done; there is nothing to show.</p>
  return <div class="empty">
    <h2>No rows in this range</h2>
    {newest === null && <><p>{measurement} has no points in this retention policy.</p><OtherPolicies db={db} rp={rp} /></>}
    {newest && <p>The newest point of {measurement} is from {stamp(newest)}. {expanded.usesPicker && <button class="link"
      onClick={() => go({ from: String(timeOf(newest) - HOUR_MS), to: String(timeOf(newest) + 1000) })}>Show the hour before it</button>}</p>}
  </div>
}
