// A sparkline: a small chart without axes.
import { splitAtGaps } from './segments'

type SparklineProps = {
  /** The time of each value, ascending. */
  times: number[]
  values: number[]
  color?: string
  /** Starts the y-axis at the minimum value instead of 0. */
  startsAtMin?: boolean
}

const WIDTH = 200
const HEIGHT = 44

export function Sparkline({ times, values, color = 'var(--accent)', startsAtMin }: SparklineProps) {
  if (values.length < 2) return <svg class="spark" aria-hidden="true" />
  const low = startsAtMin ? Math.min(...values) : 0
  const height = Math.max(...values, low + 1e-9) - low
  const x = (at: number) => (((times[at] - times[0]) / (times.at(-1)! - times[0] || 1)) * WIDTH).toFixed(1)
  const points = values.map((value, at) => {
    const y = HEIGHT - 2 - ((value - low) / height) * (HEIGHT - 8)
    return `${x(at)},${y.toFixed(1)}`
  })
  return (
    <svg class="spark" viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
      {splitAtGaps(times, values).map(([first, last]) => {
        // The first point is repeated, so that a segment of one point shows as a dot.
        const line = [points[first], ...points.slice(first, last + 1)].join(' ')
        return (
          <>
            <polygon
              points={`${x(first)},${HEIGHT} ${line} ${x(last)},${HEIGHT}`}
              fill={color}
              opacity=".14"
            />
            <polyline
              points={line}
              fill="none"
              stroke={color}
              stroke-width="1.6"
              stroke-linecap="round"
              vector-effect="non-scaling-stroke"
            />
          </>
        )
      })}
    </svg>
  )
}
