// Shows a query result as a chart, a table or JSON, with summary statistics.
import { useMemo, useState } from 'preact/hooks'
import { navigate, route } from '../address'
import { type Parsed, type QueryResult, type Series, ROWS_MAX, query } from '../api'
import { Bars, toBars } from '../bars'
import { Chart } from '../chart'
import { RefreshPicker } from '../controls'
import { deleteRows } from '../deletion'
import { downloadCsv } from '../download'
import {
  formatBytes,
  formatCount,
  formatNumber,
  formatDuration,
  formatTimestamp,
  knownZone,
  selectedZone,
  toEpochMs,
  countOf,
} from '../format'
import { type ChartData, toChartData } from '../lines'
import { OtherPolicies } from '../policy-choice'
import { toJson } from '../rows'
import { canModify, copyToClipboard, hasPrivilege, isDark } from '../session'
import { Table } from '../table'
import { type Range, axisRange } from '../time-range'
import type { QueryRun } from './explore'

const HOUR_MS = 3_600_000
/** The JSON view is not virtualized, so it needs a lower limit than the table. */
const JSON_ROWS_MAX = 2000
const VIEWS = new Map([
  ['chart', 'Chart'],
  ['table', 'Table'],
  ['json', 'JSON'],
])

/** `isStale` means that a later query failed, so `run` is the previous result. */
type ResultsProps = { run: QueryRun; isStale: boolean; onDeleted(): void }

/** Returns the query's own time zone. Without `tz()`, months start in UTC. */
const zoneOf = ({ timeZone, windows }: Parsed) =>
  knownZone(timeZone ?? (windows === 'calendar' ? 'UTC' : null))

/** Returns whether a column after the time has text, which a chart would hide. */
const hasText = ({ values }: Series) =>
  values.some(row => row.some((value, at) => at > 0 && typeof value === 'string'))

export function Results({ run, isStale, onDeleted }: ResultsProps) {
  const {
    result,
    step,
    parsed,
    expanded: { usesPicker, usesStep },
  } = run
  const zone = zoneOf(parsed)
  const bars = useMemo(() => toBars(result.series, parsed, zone), [result])
  const chartData = useMemo(
    () => (bars ? null : toChartData(result.series, isDark.value)),
    [result, isDark.value],
  )
  const defaultView = useMemo(() => (result.series.some(hasText) ? 'table' : 'chart'), [result])
  const selected = VIEWS.has(route.value.view) ? route.value.view : defaultView
  const view = selected === 'chart' && !chartData && !bars ? 'table' : selected
  const [isDeleting, setDeleting] = useState(false)
  const [actionError, setActionError] = useState('')
  const sourceDb = ('db' in parsed.deletion && parsed.deletion.db) || run.db
  const offersDelete =
    canModify.value && hasPrivilege('WRITE', sourceDb) && parsed.source && !parsed.windows && result.rows > 0
  const startDelete = async () => {
    setActionError('')
    setDeleting(true)
    await deleteRows(run, onDeleted).catch(error => setActionError(error.message))
    setDeleting(false)
  }
  const startDownload = () => {
    setActionError('')
    const { expanded, db, rp, params } = run
    downloadCsv(expanded.text, { db, rp, params }, parsed.timeZone ?? zone ?? selectedZone()).catch(error =>
      setActionError(`Failed to download the CSV file: ${error.message}`),
    )
  }
  // The time range picker has no effect on a query with its own time range, so zooming such a query changes
  // only the chart's axis.
  const [zoom, setZoom] = useState<Range | null>(null)
  const setRange = (start: number, end: number) => {
    const [from, to] = [Math.round(start), Math.round(end)]
    if (usesPicker) navigate({ from: String(from), to: String(to) })
    else if (from < to) setZoom([from, to])
  }
  const axis =
    chartData &&
    (zoom ?? axisRange(parsed, [chartData.x[0] * 1000, chartData.x.at(-1)! * 1000], usesPicker, run.at))
  const stats = [
    `${formatCount(result.series.length)} series`,
    countOf(result.rows, 'row'),
    formatDuration(result.ms),
    formatBytes(result.bytes),
    usesStep && `${formatDuration(step * 1000)} interval`,
    chartData && !usesPicker && 'time picker not used',
    zone && `times in ${zone}`,
    result.isTruncated && `truncated at ${formatCount(ROWS_MAX)} rows; download CSV for all rows`,
  ].filter(Boolean)
  return (
    <>
      <div class="bar results">
        <div class="tabs" role="tablist">
          {[...VIEWS].map(([name, label]) => (
            <button
              role="tab"
              aria-selected={view === name}
              disabled={name === 'chart' && !chartData && !bars}
              onClick={() => navigate({ view: name }, 'replace')}
            >
              {label}
            </button>
          ))}
        </div>
        <span class="facts">
          {isStale && 'Previous result: '}
          {stats.join(' · ')}
        </span>
        {zoom && view === 'chart' && (
          <button class="ghost" onClick={() => setZoom(null)}>
            Reset zoom
          </button>
        )}
        {axis && view === 'chart' && (
          <ZoomControls range={usesPicker ? [run.from, run.to] : axis} onMove={setRange} />
        )}
        {parsed.effect === 'read' && (
          <>
            <RefreshPicker />
            <button class="ghost" onClick={startDownload}>
              CSV
            </button>
            {/* A chart can hide rows, by its zoom or its legend. */}
            {offersDelete && view === 'table' && (
              <button class="ghost bad" disabled={isStale || isDeleting} onClick={startDelete}>
                Delete rows…
              </button>
            )}
          </>
        )}
      </div>
      {actionError && (
        <p class="error" role="alert">
          {actionError}
        </p>
      )}
      {result.warnings.map(warning => (
        <p class="notice">{warning}</p>
      ))}
      {result.advice.map(text => (
        <p class="notice advice" role="note">
          <b>Hint:</b> {text}
        </p>
      ))}
      {!result.rows ? (
        <EmptyResult run={run} />
      ) : view === 'json' ? (
        <Json result={result} />
      ) : view === 'chart' && bars ? (
        <Bars {...bars} />
      ) : view === 'chart' && axis ? (
        <ChartWithLegend chartData={chartData} run={run} axis={axis} onZoom={setRange} />
      ) : (
        <Table result={result} zone={zone} />
      )}
    </>
  )
}

function Json({ result }: { result: QueryResult }) {
  const text = useMemo(() => toJson(result.series, JSON_ROWS_MAX), [result])
  return (
    <>
      <p class="dim">
        {result.rows > JSON_ROWS_MAX &&
          `Showing the first ${formatCount(JSON_ROWS_MAX)} of ${formatCount(result.rows)} rows. `}
        <button class="link" onClick={() => copyToClipboard(toJson(result.series, Infinity), 'JSON')}>
          Copy all as JSON
        </button>
      </p>
      <pre class="json" tabIndex={0} role="region" aria-label="Result as JSON">
        {text}
      </pre>
    </>
  )
}

/** Buttons to pan and zoom. Touch screens need them because dragging does not zoom there. */
function ZoomControls({
  range: [from, to],
  onMove: show,
}: {
  range: Range
  onMove(from: number, to: number): void
}) {
  const length = to - from
  return (
    <div class="moves" role="group" aria-label="Pan and zoom">
      <button
        class="ghost"
        title="Earlier"
        aria-label="Earlier"
        onClick={() => show(from - length / 2, to - length / 2)}
      >
        ‹
      </button>
      <button
        class="ghost"
        title="Later"
        aria-label="Later"
        onClick={() => show(from + length / 2, to + length / 2)}
      >
        ›
      </button>
      <button
        class="ghost"
        title="Zoom in"
        aria-label="Zoom in"
        onClick={() => show(from + length / 4, to - length / 4)}
      >
        +
      </button>
      <button
        class="ghost"
        title="Zoom out"
        aria-label="Zoom out"
        onClick={() => show(from - length / 2, to + length / 2)}
      >
        −
      </button>
    </div>
  )
}

type ChartWithLegendProps = {
  chartData: ChartData
  run: QueryRun
  axis: Range
  onZoom(from: number, to: number): void
}

function ChartWithLegend({ chartData, run, axis, onZoom }: ChartWithLegendProps) {
  // Hidden lines are tracked by name instead of index, so that they stay hidden after a refresh. A name is
  // the line's label, prefixed with a number that distinguishes equal labels.
  const [hidden, setHidden] = useState<string[]>([])
  const [focus, setFocus] = useState<number | null>(null)
  const { lines, x } = chartData
  const names = useMemo(
    () =>
      lines.map(
        ({ label }, at) => `${lines.slice(0, at).filter(other => other.label === label).length} ${label}`,
      ),
    [lines],
  )
  const hiddenIndexes = useMemo(
    () => new Set(names.flatMap((name, at) => (hidden.includes(name) ? [at] : []))),
    [names, hidden],
  )
  const order = useMemo(
    () =>
      lines.map((_, at) => at).sort((a, b) => (lines[b].last ?? -Infinity) - (lines[a].last ?? -Infinity)),
    [lines],
  )
  const isLastWindowPartial =
    run.expanded.usesStep && x.length > 0 && (x[x.length - 1] + run.step) * 1000 > run.to

  /**
   * Handles a click in the legend. A click shows only that line, or all lines if it was already the only one
   * shown. Ctrl-click shows or hides one line.
   */
  const toggle = (at: number, togglesOne: boolean) => {
    const next = new Set(hiddenIndexes)
    if (togglesOne) {
      if (!next.delete(at)) next.add(at)
    } else {
      const isIsolated = !hiddenIndexes.has(at) && hiddenIndexes.size === lines.length - 1
      next.clear()
      if (!isIsolated) lines.forEach((_, other) => other !== at && next.add(other))
    }
    setHidden([...next].map(at => names[at]))
  }
  return (
    <>
      <Chart
        x={x}
        lines={lines}
        hidden={hiddenIndexes}
        focus={focus}
        range={[axis[0] / 1000, axis[1] / 1000]}
        isLastWindowPartial={isLastWindowPartial}
        height={innerWidth < 700 ? 240 : 330}
        zone={zoneOf(run.parsed)}
        onZoom={onZoom}
      />
      {chartData.omitted > 0 && (
        <p class="notice">
          Showing the {lines.length} series with the highest last values; {formatCount(chartData.omitted)}{' '}
          more are in the table.
        </p>
      )}
      <div class="scroll legend" tabIndex={0} role="region" aria-label="Series">
        <table>
          <thead>
            <tr>
              <th>
                Series <small>Click to isolate, Ctrl-click to toggle</small>
              </th>
              <th>Last</th>
              <th>Min</th>
              <th>Mean</th>
              <th>Max</th>
            </tr>
          </thead>
          <tbody>
            {order.map(at => {
              const line = lines[at]
              return (
                <tr
                  key={at}
                  class={hiddenIndexes.has(at) ? 'off' : ''}
                  onMouseEnter={() => setFocus(at)}
                  onMouseLeave={() => setFocus(null)}
                >
                  <td>
                    <button
                      class="name"
                      aria-pressed={!hiddenIndexes.has(at)}
                      onClick={event => toggle(at, event.ctrlKey || event.metaKey)}
                    >
                      <i style={{ background: line.color }} />
                      {line.label}
                    </button>
                  </td>
                  {[line.last, line.min, line.mean, line.max].map(value => (
                    <td>{formatNumber(value)}</td>
                  ))}
                </tr>
              )
            })}
          </tbody>
        </table>
      </div>
    </>
  )
}

/** Explains an empty result by looking up the measurement's newest point. */
function EmptyResult({ run: { db, rp, parsed, expanded, result } }: { run: QueryRun }) {
  const [newest, setNewest] = useState<string | number | null | undefined>(undefined)
  const measurement = parsed.source
  useMemo(() => {
    if (measurement)
      query(`SELECT * FROM ${measurement} ORDER BY time DESC LIMIT 1`, { db, rp, isReadOnly: true }).then(
        result => setNewest((result.series[0]?.values[0][0] ?? null) as number | null),
        () => {},
      )
  }, [measurement])
  if (!measurement) return <p class="dim">Statement executed. No rows returned.</p>
  return (
    <div class="empty">
      <h2>{result.advice.length ? 'No rows' : 'No data in this time range'}</h2>
      {newest === null && (
        <>
          <p>{measurement} has no points in this retention policy.</p>
          <OtherPolicies db={db} rp={rp} />
        </>
      )}
      {newest && (
        <p>
          The newest point in {measurement} is at {formatTimestamp(newest, zoneOf(parsed))}.{' '}
          {expanded.usesPicker && (
            <button
              class="link"
              onClick={() =>
                navigate({ from: String(toEpochMs(newest) - HOUR_MS), to: String(toEpochMs(newest) + 1000) })
              }
            >
              Show the preceding hour
            </button>
          )}
        </p>
      )}
    </div>
  )
}
