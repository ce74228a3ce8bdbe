// What there is, and what it costs: measurements by their series, their tags by how many values they have.
import { useEffect, useState } from 'preact/hooks'
import { go, link, route } from '../address'
import { ident, query, send } from '../api'
import { DatabaseChoice, chosenDatabase } from '../controls'
import { bytes, count, durationMs, span } from '../format'
import { OtherPolicies } from '../policy-choice'
import { type Measurement, type Policy, chartOf, describe, policies } from '../schema'
import { may, me } from '../session'

const SHOWN_MAX = 100
/** Measurements whose tags are counted without being asked for. */
const OPEN_AT_FIRST = 3

/** A tag of so many values, nearly one for each series, is mostly an identifier that belongs into a field. */
const SUSPICIOUS_VALUES = 5000
const SUSPICIOUS_SHARE = 0.8

type Counted = { name: string; series: number }

export function SchemaPage() {
  const db = chosenDatabase()
  const { find, rp } = route.value
  const mayRead = may('READ', db)
  const [all, setAll] = useState<Counted[] | null>(null)
  const [error, setError] = useState('')
  useEffect(() => {
    setAll(null)
    setError('')
    const stop = new AbortController()
    if (db && mayRead) query('SHOW SERIES EXACT CARDINALITY', { db, rp, signal: stop.signal, isReadOnly: true }).then(answer => {
      const counted = answer.series.map(({ name, values }) => ({ name, series: Number(values[0][0]) }))
      setAll(counted.sort((a, b) => b.series - a.series || a.name.localeCompare(b.name)))
    }, error => stop.signal.aborted || setError(error.message))
    return () => stop.abort()
  }, [db, rp, mayRead])
  const wanted = find.toLowerCase()
  const found = (all ?? []).filter(({ name }) => name.toLowerCase().includes(wanted))
  const series = (all ?? []).reduce((sum, one) => sum + one.series, 0)
  return <div class="page">
    <header>
      <h1>Schema</h1><DatabaseChoice />
      <input type="search" placeholder="Find a measurement" aria-label="Find a measurement" value={find} onInput={event => go({ find: event.currentTarget.value }, 'replace')} />
      {all && <span class="dim">{count(series)} series in {count(all.length)} {all.length === 1 ? 'measurement' : 'measurements'}</span>}
    </header>
    {error && <p class="error" role="alert">{error}</p>}
    {mayRead ? <Kept key={db} db={db} /> : <p class="dim">Viewing the schema of {db} requires the READ privilege.</p>}
    {mayRead && !all && !error && <p class="dim" role="status">Counting …</p>}
    {all && !found.length && <p class="dim">{find ? 'Nothing is called so.' : 'This retention policy has no data.'}</p>}
    {(all?.length === 0 || error) && <OtherPolicies db={db} rp={rp} />}
    {found.slice(0, SHOWN_MAX).map((one, at) =>
      <MeasurementCosts key={JSON.stringify([db, rp, one.name])} db={db} rp={rp} {...one} most={found[0].series} isOpen={at < OPEN_AT_FIRST} />)}
    {found.length > SHOWN_MAX && <p class="dim">The {SHOWN_MAX} with the most series. Type to find others.</p>}
  </div>
}

/** How long points are kept, and what they take on disk. */
function Kept({ db }: { db: string }) {
  const [all, setAll] = useState<Policy[]>([])
  const [size, setSize] = useState<number | null>(null)
  useEffect(() => {
    if (!db) return
    policies(db).then(setAll, () => {})
    if (me.value?.admin) bytesOnDisk(db).then(setSize, () => {})
  }, [])
  return <p class="dim">
    {all.map(policy => `${policy.name}${policy.isDefault && all.length > 1 ? ' (default)' : ''}: kept ${policy.duration === '0s' ? 'for ever' : span(durationMs(policy.duration))}`).join(' · ')}
    {size !== null && ` · ${bytes(size)} on disk${me.value!.nodes > 1 ? ' of this node' : ''}`}
  </p>
}

async function bytesOnDisk(db: string): Promise<number> {
  const vars = await (await send('debug/vars')).json()
  const shards = Object.values<any>(vars).filter(one => one?.name === 'shard' && one.tags.database === db)
  return shards.reduce((sum, shard) => sum + (shard.values.diskBytes ?? 0), 0)
}

function MeasurementCosts({ db, rp, name, series, most, isOpen }: Counted & { db: string; rp: string; most: number; isOpen: boolean }) {
  const [known, setKnown] = useState<Measurement | null>(null)
  const [tags, setTags] = useState<[string, number][]>([])
  const [error, setError] = useState('')
  async function look() {
    if (known) return
    try {
      const measurement = (await describe(db, rp, [name]))[name]
      setKnown(measurement)
      if (!measurement.tags.length) return
      const q = measurement.tags.map(tag => `SHOW TAG VALUES EXACT CARDINALITY FROM ${ident(name)} WITH KEY = ${ident(tag)}`).join('; ')
      const counted = new Map((await query(q, { db, rp, isReadOnly: true })).series.map(one => [one.statement, Number(one.values[0][0])]))
      setTags(measurement.tags.map((tag, at): [string, number] => [tag, counted.get(at) ?? 0]).sort((a, b) => b[1] - a[1]))
    } catch (error) {
      setError((error as Error).message)
    }
  }
  const suspicious = tags.find(([, values]) => values >= SUSPICIOUS_VALUES && values >= series * SUSPICIOUS_SHARE)
  return <details class="section" open={isOpen} onToggle={event => event.currentTarget.open && look()}>
    <summary><h2>{name}</h2><meter min={0} max={most} value={series} aria-label={`Series of ${name}`} /><span class="n">{count(series)} series</span></summary>
    {error && <p class="error" role="alert">{error}</p>}
    {suspicious && <p class="notice"><b>{suspicious[0]}</b> has {count(suspicious[1])} values, nearly one for each series. If it names requests or
      sessions, make it a field: every value of a tag is a series of its own.</p>}
    {known && <div class="two">
      <div><h3>Tags, by how many values they have</h3>{!known.tags.length && <p class="dim">None.</p>}{tags.map(([tag, values]) =>
        <div class="meter"><span>{tag}</span><meter min={0} max={tags[0][1]} value={values} aria-label={`Values of ${tag}`} /><span class="n">{count(values)}</span></div>)}</div>
      <div><h3>Fields</h3><div class="chips">{Object.entries(known.fields).map(([field, type]) =>
        <a href={link({ page: 'explore', db, rp, view: 'chart', find: '', q: chartOf(name, field, type) })}>{field} <small>{type}</small></a>)}</div></div>
    </div>}
  </details>
}
