// A small line without axes.
type SparkProps = {
  values: number[]
  color?: string
  /** From the least value up instead of from 0: for the shape of a field. */
  isShape?: boolean
}

const WIDTH = 200
const HEIGHT = 44

export function Spark({ values, color = 'var(--accent)', isShape }: SparkProps) {
  if (values.length < 2) return <svg class="spark" aria-hidden="true" />
  const low = isShape ? Math.min(...values) : 0
  const height = Math.max(...values, low + 1e-9) - low
  const points = values.map((value, at) => {
    const [x, y] = [(at / (values.length - 1)) * WIDTH, HEIGHT - 2 - ((value - low) / height) * (HEIGHT - 8)]
    return `${x.toFixed(1)},${y.toFixed(1)}`
  })
  return <svg class="spark" viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
    <polygon points={`0,${HEIGHT} ${points.join(' ')} ${WIDTH},${HEIGHT}`} fill={color} opacity=".14" />
    <polyline points={points.join(' ')} fill="none" stroke={color} stroke-width="1.6" vector-effect="non-scaling-stroke" />
  </svg>
}
