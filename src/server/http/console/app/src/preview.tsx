// Sparklines of a measurement's fields, shown before the user has entered a query.
import { useEffect, useState } from 'preact/hooks'
import { quoteIdent, query } from './api'
import { formatNumber } from './format'
import { Sparkline } from './spark'

/** A preview is skipped if the server estimates that it would take longer than this. */
const EXPECTED_MS_MAX = 1000

type Field = { name: string; times: number[]; values: number[] }
type PreviewProps = {
  db: string
  rp: string
  measurement: string
  params(): object
  onSelect(field: string): void
}

export function Preview({ db, rp, measurement, params, onSelect }: PreviewProps) {
  const [fields, setFields] = useState<Field[]>([])
  const [message, setMessage] = useState('')
  useEffect(() => {
    const controller = new AbortController()
    loadPreview(db, rp, measurement, params(), controller.signal).then(
      result => (typeof result === 'string' ? setMessage(result) : setFields(result)),
      error => controller.signal.aborted || setMessage(error.message),
    )
    return () => controller.abort()
  }, [])
  return (
    <section class="preview">
      <h2>
        {measurement} <small>{message || 'Mean across all series. Select a field to explore it.'}</small>
      </h2>
      <div class="cards">
        {fields.map(({ name, times, values }) => (
          <button class="card" onClick={() => onSelect(name)}>
            <h3>{name}</h3>
            <b>{formatNumber(values.at(-1))}</b>
            <Sparkline times={times} values={values} startsAtMin />
          </button>
        ))}
      </div>
    </section>
  )
}

/** Returns the mean of each numeric field over time, or a message that explains why there is no preview. */
async function loadPreview(
  db: string,
  rp: string,
  measurement: string,
  params: object,
  signal: AbortSignal,
): Promise<string | Field[]> {
  const q = `SELECT mean(*) FROM ${quoteIdent(measurement)} WHERE time >= $from AND time < $to GROUP BY time($step) FILL(none)`
  const options = { db, rp, params, signal, isReadOnly: true }
  const estimate = (await query('EXPLAIN ESTIMATE ' + q, options)).series[0]?.values.flat().join(' ') ?? ''
  const expected = /expected_time: ([\d.]+)(ms|s|m|h)/.exec(estimate)
  const unit = { ms: 1, s: 1e3, m: 6e4, h: 36e5 }[expected?.[2] ?? 'ms']!
  if (expected && Number(expected[1]) * unit > EXPECTED_MS_MAX)
    return `A preview would take about ${expected[1]} ${expected[2]}. Select a field instead.`
  const [series] = (await query(q, options)).series
  if (!series) return 'No data in this time range.'
  const fields = series.columns.slice(1).map((column, at) => {
    const rows = series.values.filter(row => typeof row[at + 1] === 'number') as number[][]
    return {
      name: column.replace(/^mean_/, ''),
      times: rows.map(row => row[0]),
      values: rows.map(row => row[at + 1]),
    }
  })
  return fields.filter(({ values }) => values.length)
}
