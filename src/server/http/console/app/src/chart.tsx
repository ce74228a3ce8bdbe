// The time series chart. Hovering highlights the nearest line, and dragging zooms.
import { useEffect, useRef } from 'preact/hooks'
import uPlot from 'uplot'
import { isUtc, formatNumber, formatTimestamp } from './format'
import type { Line } from './lines'

type ChartProps = {
  /** The timestamps that all lines share, in Unix seconds. */
  x: number[]
  lines: Line[]
  /** The indexes of the lines that are not drawn. */
  hidden: Set<number>
  /** The range of the time axis, in seconds. */
  range: [number, number]
  /**
   * Whether the last `GROUP BY time()` window extends past the end of the time range. Its point is connected
   * with a dashed line, so that a low value is not mistaken for a real drop.
   */
  isLastWindowPartial: boolean
  height: number
  /** The time zone of the labels, if it is not the selected one. */
  zone?: string
  /** The index of the line to highlight. */
  focus: number | null
  /** Called with the range that the user dragged over, in Unix milliseconds. */
  onZoom(from: number, to: number): void
}

/** A chart with more lines than this draws them thinner. */
const THIN_LINES_THRESHOLD = 30
const DRAG_MIN_PX = 6
/**
 * A segment (a run of points without a gap) that is narrower than this is drawn as a dot, because its line
 * would be invisible.
 */
const SEGMENT_MIN_PX = 2

const day = 86_400
/** The time axis labels for each tick interval in seconds, in uPlot's `Axis.Values` format. */
const TIME_FORMATS = [
  [day * 28, '{YYYY}-{MM}', null, null, null, null, null, null, 1],
  [day, '{MM}-{DD}', '\n{YYYY}', null, null, null, null, null, 1],
  [60, '{HH}:{mm}', '\n{YYYY}-{MM}-{DD}', null, '\n{MM}-{DD}', null, null, null, 1],
  [1, '{HH}:{mm}:{ss}', '\n{MM}-{DD}', null, null, null, null, null, 1],
  [0.001, ':{ss}.{fff}', '\n{HH}:{mm}', null, null, null, null, null, 1],
]

const axisNumber = (value: number | null) =>
  value === null
    ? ''
    : Math.abs(value) >= 1e4
      ? formatNumber(value).replace(/\.0+ /, ' ')
      : String(Number(value.toPrecision(6)))

export function Chart(props: ChartProps) {
  const { x, lines, hidden, range, height, focus } = props
  const zone = props.zone ?? (isUtc.value ? 'Etc/UTC' : undefined)
  const host = useRef<HTMLDivElement>(null)
  const tooltip = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot | undefined>(undefined)

  useEffect(() => {
    const container = host.current!
    const css = getComputedStyle(document.documentElement)
    const grid = { stroke: css.getPropertyValue('--grid'), width: 1 }
    const common = {
      stroke: css.getPropertyValue('--dim'),
      grid,
      font: '12px ' + css.getPropertyValue('--sans'),
    }
    const isThin = lines.length > THIN_LINES_THRESHOLD
    let nearest: number | null = null

    const showTooltip = (chart: uPlot) => {
      const { idx, left = -1, top = 0 } = chart.cursor
      const line = nearest ? lines[nearest - 1] : undefined
      const element = tooltip.current!
      element.hidden = idx == null || !line || left < 0
      if (element.hidden) return
      const [name, value] = element.children as unknown as HTMLElement[]
      name.textContent = line!.label
      name.style.color = line!.color
      const time = formatTimestamp(x[idx!] * 1000, zone).slice(5)
      value.textContent = `${formatNumber(line!.values[idx!])}  ·  ${time}`
      element.style.transform = `translate(${Math.min(left + 74, chart.width - element.offsetWidth - 8)}px, ${Math.max(top - 46, 0)}px)`
    }

    // If the last window is incomplete, the solid line omits its point. `drawPartialWindow` connects that
    // point with a dashed line instead.
    const solidValues = (line: Line) =>
      props.isLastWindowPartial && line.segments.at(-1)?.[0] !== x.length - 1
        ? [...line.values.slice(0, -1), null]
        : line.values
    const drawPartialWindow = (chart: uPlot, at: number) => {
      const line = lines[at - 1]
      const end = x.length - 1
      if (!props.isLastWindowPartial || end < 1 || !line || !chart.series[at].show) return
      const [before, last] = [line.values[end - 1], line.values[end]]
      const segment = line.segments.at(-1)
      if (before == null || last == null || segment?.[0] === end) return
      const { ctx } = chart
      const ratio = uPlot.pxRatio
      ctx.save()
      ctx.beginPath()
      ctx.rect(chart.bbox.left, chart.bbox.top, chart.bbox.width, chart.bbox.height)
      ctx.clip()
      ctx.beginPath()
      ctx.strokeStyle = line.color
      ctx.lineWidth = (isThin ? 1.1 : 1.6) * ratio
      ctx.setLineDash([3 * ratio, 3 * ratio])
      ctx.moveTo(chart.valToPos(x[end - 1], 'x', true), chart.valToPos(before, 'y', true))
      ctx.lineTo(chart.valToPos(x[end], 'x', true), chart.valToPos(last, 'y', true))
      ctx.stroke()
      ctx.restore()
    }

    const pixel = (chart: uPlot, at: number) => Math.round(chart.valToPos(x[at], 'x', true))
    const gaps =
      ({ segments }: Line) =>
      (chart: uPlot) =>
        segments
          .slice(1)
          .map(([first], at): [number, number] => [pixel(chart, segments[at][1]), pixel(chart, first)])
    const dots =
      ({ segments }: Line) =>
      (chart: uPlot, _: number, showsAll: boolean) => {
        const narrow = segments.filter(
          ([first, last]) => pixel(chart, last) - pixel(chart, first) < SEGMENT_MIN_PX,
        )
        return showsAll || !narrow.length ? null : narrow.map(([first]) => first)
      }

    const chart = new uPlot(
      {
        width: container.clientWidth,
        height,
        padding: [12, 18, 0, 0],
        legend: { show: false },
        focus: { alpha: isThin ? 0.18 : 0.35 },
        cursor: { focus: { prox: 24 }, drag: { x: true, y: false, setScale: false }, points: { size: 7 } },
        ...(zone ? { tzDate: (seconds: number) => uPlot.tzDate(new Date(seconds * 1000), zone) } : {}),
        scales: {
          x: { range: () => range },
          y: {
            range: (_, min, max) =>
              min === null ? [0, 1] : uPlot.rangeNum(min, max === min ? max + 1 : max, 0.08, true),
          },
        },
        axes: [
          { ...common, ticks: grid, values: TIME_FORMATS as uPlot.Axis.Values },
          { ...common, ticks: { show: false }, size: 58, values: (_, values) => values.map(axisNumber) },
        ],
        series: [
          {},
          ...lines.map((line, at) => ({
            label: line.label,
            stroke: line.color,
            width: isThin ? 1.1 : 1.6,
            show: !hidden.has(at),
            gaps: gaps(line),
            points: { show: line.values.length * 14 < container.clientWidth, filter: dots(line) },
          })),
        ],
        hooks: {
          setSelect: [
            self => {
              const { left, width } = self.select
              if (width > DRAG_MIN_PX)
                props.onZoom(self.posToVal(left, 'x') * 1000, self.posToVal(left + width, 'x') * 1000)
              self.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false)
            },
          ],
          setSeries: [(_, at) => (nearest = at)],
          setCursor: [showTooltip],
          drawSeries: [drawPartialWindow],
        },
      },
      [x, ...lines.map(solidValues)] as uPlot.AlignedData,
      container,
    )
    plot.current = chart
    const observer = new ResizeObserver(() => chart.setSize({ width: container.clientWidth, height }))
    observer.observe(container)
    return () => {
      observer.disconnect()
      chart.destroy()
    }
  }, [x, lines, range[0], range[1], height, zone])

  useEffect(() => {
    const chart = plot.current!
    chart.batch(() =>
      lines.forEach((_, at) => {
        if (chart.series[at + 1].show === hidden.has(at)) chart.setSeries(at + 1, { show: !hidden.has(at) })
      }),
    )
  }, [hidden])
  useEffect(() => plot.current?.setSeries(focus === null ? null : focus + 1, { focus: true }), [focus])

  const label = `Chart of ${lines.length} series. The table below lists their values.`
  return (
    <div class="plot" ref={host} role="img" aria-label={label}>
      <div class="tip" ref={tooltip} hidden>
        <b />
        <span />
      </div>
    </div>
  )
}
