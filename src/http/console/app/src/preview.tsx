// What a measurement looks like, before anybody wrote a query.
import { useEffect, useState } from 'preact/hooks'
import { ident, query } from './api'
import { short } from './format'
import { Spark } from './spark'

/** A preview that the server expects to take longer is not asked for. */
const EXPECTED_MS_MAX = 1000

type Field = { name: string; times: number[]; values: number[] }
type PreviewProps = { db: string; rp: string; measurement: string; params(): object; onPick(field: string): void }

export function Preview({ db, rp, measurement, params, onPick }: PreviewProps) {
  const [fields, setFields] = useState<Field[]>([])
  const [why, setWhy] = useState('')
  useEffect(() => {
    const stop = new AbortController()
    look(db, rp, measurement, params(), stop.signal).then(
      found => (typeof found === 'string' ? setWhy(found) : setFields(found)),
      error => stop.signal.aborted || setWhy(error.message))
    return () => stop.abort()
  }, [])
  return <section class="preview">
    <h2>{measurement} <small>{why || 'means over all series; choose one to look closer'}</small></h2>
    <div class="cards">{fields.map(({ name, times, values }) => <button class="card" onClick={() => onPick(name)}>
      <h3>{name}</h3><b>{short(values.at(-1))}</b><Spark times={times} values={values} isShape />
    </button>)}</div>
  </section>
}

async function look(db: string, rp: string, measurement: string, params: object, signal: AbortSignal): Promise<string | Field[]> {
  const q = `SELECT mean(*) FROM ${ident(measurement)} WHERE time >= $from AND time < $to GROUP BY time($step) FILL(none)`
  const asked = { db, rp, params, signal, isReadOnly: true }
  const estimate = (await query('EXPLAIN ESTIMATE ' + q, asked)).series[0]?.values.flat().join(' ') ?? ''
  const expected = /expected_time: ([\d.]+)(ms|s|m|h)/.exec(estimate)
  const unit = { ms: 1, s: 1e3, m: 6e4, h: 36e5 }[expected?.[2] ?? 'ms']!
  if (expected && Number(expected[1]) * unit > EXPECTED_MS_MAX) return `A preview would take about ${expected[1]} ${expected[2]}. Choose a field.`
  const [series] = (await query(q, asked)).series
  if (!series) return 'Nothing in this range.'
  const fields = series.columns.slice(1).map((column, at) => {
    const rows = series.values.filter(row => typeof row[at + 1] === 'number') as number[][]
    return { name: column.replace(/^mean_/, ''), times: rows.map(row => row[0]), values: rows.map(row => row[at + 1]) }
  })
  return fields.filter(({ values }) => values.length)
}
