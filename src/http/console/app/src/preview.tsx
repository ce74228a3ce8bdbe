// What a measurement looks like, before anybody wrote a query.
import { useEffect, useState } from 'preact/hooks'
import { ident, query } from './api'
import { short } from './format'
import { Spark } from './spark'

/** A preview that the server expects to take longer is not asked for. */
const EXPECTED_MS_MAX = 1000

type PreviewProps = { db: string; measurement: string; params(): object; onPick(field: string): void }

export function Preview({ db, measurement, params, onPick }: PreviewProps) {
  const [fields, setFields] = useState<[string, number[]][]>([])
  const [why, setWhy] = useState('')
  useEffect(() => {
    const stop = new AbortController()
    look(db, measurement, params(), stop.signal).then(
      found => (typeof found === 'string' ? setWhy(found) : setFields(found)),
      error => stop.signal.aborted || setWhy(error.message))
    return () => stop.abort()
  }, [])
  return <section class="preview">
    <h2>{measurement} <small>{why || 'means over all series; choose one to look closer'}</small></h2>
    <div class="cards">{fields.map(([field, values]) => <button class="card" onClick={() => onPick(field)}>
      <h3>{field}</h3><b>{short(values.at(-1))}</b><Spark values={values} isShape />
    </button>)}</div>
  </section>
}

async function look(db: string, measurement: string, params: object, signal: AbortSignal): Promise<string | [string, number[]][]> {
  const q = `SELECT mean(*) FROM ${ident(measurement)} WHERE time >= $from AND time < $to GROUP BY time($step) FILL(none)`
  const asked = { db, params, signal, isReadOnly: true }
  const estimate = (await query('EXPLAIN ESTIMATE ' + q, asked)).series[0]?.values.flat().join(' ') ?? ''
  const expected = /expected_time: ([\d.]+)(ms|s|m|h)/.exec(estimate)
  const unit = { ms: 1, s: 1e3, m: 6e4, h: 36e5 }[expected?.[2] ?? 'ms']!
  if (expected && Number(expected[1]) * unit > EXPECTED_MS_MAX) return `A preview would take about ${expected[1]} ${expected[2]}. Choose a field.`
  const [series] = (await query(q, asked)).series
  if (!series) return 'Nothing in this range.'
  const fields = series.columns.slice(1).map((column, at): [string, number[]] => [
    column.replace(/^mean_/, ''), series.values.map(row => row[at + 1]).filter(value => typeof value === 'number'),
  ])
  return fields.filter(([, values]) => values.length)
}
