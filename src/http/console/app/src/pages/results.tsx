// The answer to a query: its figures, and chart or table.
import { useMemo, useState } from 'preact/hooks'
import { go, route } from '../address'
import { ROWS_MAX, query } from '../api'
import { Chart } from '../chart'
import { bytes, count, short, span, stamp, timeOf } from '../format'
import { type Lines, linesOf } from '../lines'
import { isDark } from '../session'
import { Table } from '../table'
import type { Shown } from './explore'

const HOUR_MS = 3_600_000

type ResultsProps = { shown: Shown; db: string; isOld: boolean; onSave(): void }

export function Results({ shown, db, isOld, onSave }: ResultsProps) {
  const { answer, q, step } = shown
  const drawn = useMemo(() => linesOf(answer.series, isDark.value), [answer, isDark.value])
  const view = drawn ? route.value.view : 'table'
  const hasSteps = q.includes('$step')
  const figures = [
    `${count(answer.series.length)} series`, `${count(answer.rows)} rows`, span(answer.ms), bytes(answer.bytes),
    hasSteps && `a point every ${span(step * 1000)}`, answer.isCut && `cut after ${count(ROWS_MAX)} rows: CSV has them all`,
  ].filter(Boolean)
  return <>
    <div class="bar results">
      <div class="tabs" role="tablist">
        {['chart', 'table'].map(name => <button role="tab" aria-selected={view === name} disabled={name === 'chart' && !drawn}
          onClick={() => go({ view: name }, 'replace')}>{name === 'chart' ? 'Chart' : 'Table'}</button>)}
      </div>
      <span class="facts">{isOld && 'Of the query before: '}{figures.join(' · ')}</span>
      <span class="space" />
      {drawn && view === 'chart' && <Moves shown={shown} />}
      <button class="ghost" onClick={onSave}>CSV</button>
    </div>
    {answer.notes.map(note => <p class="notice">{note}</p>)}
    {!answer.rows ? <Nothing key={q} db={db} q={q} /> : view === 'chart' && drawn ? <Drawn drawn={drawn} shown={shown} /> : <Table answer={answer} />}
  </>
}

/** For fingers, which cannot drag over a chart, and for everybody else. */
function Moves({ shown: { from, to } }: { shown: Shown }) {
  const length = to - from
  const show = (start: number, end: number) => go({ from: String(Math.round(start)), to: String(Math.round(end)) })
  return <div class="moves" role="group" aria-label="Time">
    <button class="ghost" title="Earlier" aria-label="Earlier" onClick={() => show(from - length / 2, to - length / 2)}>‹</button>
    <button class="ghost" title="Later" aria-label="Later" onClick={() => show(from + length / 2, to + length / 2)}>›</button>
    <button class="ghost" title="Closer" aria-label="Closer" onClick={() => show(from + length / 4, to - length / 4)}>+</button>
    <button class="ghost" title="Wider" aria-label="Wider" onClick={() => show(from - length / 2, to + length / 2)}>−</button>
  </div>
}

function Drawn({ drawn, shown }: { drawn: Lines; shown: Shown }) {
  const [hidden, setHidden] = useState<{ of: Lines; lines: Set<number> }>({ of: drawn, lines: new Set() })
  const [focus, setFocus] = useState<number | null>(null)
  const off = hidden.of === drawn ? hidden.lines : new Set<number>()
  const { lines, x } = drawn
  const order = useMemo(() => lines.map((_, at) => at).sort((a, b) => (lines[b].last ?? -Infinity) - (lines[a].last ?? -Infinity)), [lines])
  const isOpen = shown.q.includes('$step') && x.length > 0 && (x[x.length - 1] + shown.step) * 1000 > shown.to

  /** A click shows one line alone, and again all; with Ctrl it switches the line. */
  const toggle = (at: number, isOne: boolean) => {
    const next = new Set(off)
    if (isOne) next.has(at) ? next.delete(at) : next.add(at)
    else {
      const isAlone = !off.has(at) && off.size === lines.length - 1
      next.clear()
      if (!isAlone) lines.forEach((_, other) => other !== at && next.add(other))
    }
    setHidden({ of: drawn, lines: next })
  }
  return <>
    <Chart x={x} lines={lines} hidden={off} focus={focus} range={[shown.from / 1000, shown.to / 1000]} isOpen={isOpen} height={innerWidth < 700 ? 240 : 330}
      onZoom={(from, to) => go({ from: String(Math.round(from)), to: String(Math.round(to)) })} />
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
function Nothing({ db, q }: { db: string; q: string }) {
  const [newest, setNewest] = useState<string | number | null | undefined>(undefined)
  const measurement = /^\s*select\b[^]*?\bfrom\s+("(?:[^"\\]|\\.)+"|\w+)/i.exec(q)?.[1]
  useMemo(() => {
    if (measurement) query(`SELECT * FROM ${measurement} ORDER BY time DESC LIMIT 1`, { db, isReadOnly: true })
      .then(answer => setNewest((answer.series[0]?.values[0][0] ?? null) as number | null), () => {})
  }, [measurement])
  if (!measurement) return <p class="dim">Done; there is nothing to show.</p>
  return <div class="empty">
    <h2>No rows in this range</h2>
    {newest === null && <p>{measurement} has no points at all.</p>}
    {newest && <p>The newest point of {measurement} is from {stamp(newest)}. <button class="link"
      onClick={() => go({ from: String(timeOf(newest) - HOUR_MS), to: String(timeOf(newest) + 1000) })}>Show the hour before it</button></p>}
  </div>
}
