// The Schema page: series cardinality per measurement, and value cardinality per tag.
import { useEffect, useState } from 'preact/hooks'
import { navigate, link, route } from '../address'
import { quoteIdent, query, send } from '../api'
import { DatabasePicker, selectedDatabase } from '../controls'
import { formatBytes, formatCount, durationMs, formatDuration } from '../format'
import { OtherPolicies } from '../policy-choice'
import { type Measurement, type Policy, chartQuery, describe, policies } from '../schema'
import { hasPrivilege, session } from '../session'

/** The maximum number of measurements listed. */
const SHOWN_MAX = 100
/** The number of measurements that start expanded, which loads their tag cardinality. */
const INITIALLY_EXPANDED = 3

/**
 * The page warns about a tag that has at least this many values, and at least `SUSPICIOUS_SHARE` values per
 * series. Such a tag is usually an ID that should be a field.
 */
const SUSPICIOUS_VALUES = 5000
const SUSPICIOUS_SHARE = 0.8

type MeasurementCardinality = { name: string; series: number }

export function SchemaPage() {
  const db = selectedDatabase()
  const { find, rp } = route.value
  const mayRead = hasPrivilege('READ', db)
  const [measurements, setMeasurements] = useState<MeasurementCardinality[] | null>(null)
  const [error, setError] = useState('')
  useEffect(() => {
    setMeasurements(null)
    setError('')
    const controller = new AbortController()
    if (db && mayRead)
      query('SHOW SERIES EXACT CARDINALITY', { db, rp, signal: controller.signal, isReadOnly: true }).then(
        result => {
          const counts = result.series.map(({ name, values }) => ({ name, series: Number(values[0][0]) }))
          setMeasurements(counts.sort((a, b) => b.series - a.series || a.name.localeCompare(b.name)))
        },
        error => controller.signal.aborted || setError(error.message),
      )
    return () => controller.abort()
  }, [db, rp, mayRead])
  const needle = find.toLowerCase()
  const matches = (measurements ?? []).filter(({ name }) => name.toLowerCase().includes(needle))
  const series = (measurements ?? []).reduce((sum, entry) => sum + entry.series, 0)
  return (
    <div class="page">
      <header>
        <h1>Schema</h1>
        <DatabasePicker />
        <input
          type="search"
          placeholder="Search measurements"
          aria-label="Search measurements"
          value={find}
          onInput={event => navigate({ find: event.currentTarget.value }, 'replace')}
        />
        {measurements && (
          <span class="dim">
            {formatCount(series)} series in {formatCount(measurements.length)}{' '}
            {measurements.length === 1 ? 'measurement' : 'measurements'}
          </span>
        )}
      </header>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      {mayRead ? (
        <RetentionSummary key={db} db={db} />
      ) : (
        <p class="dim">Viewing the schema of {db} requires the READ privilege.</p>
      )}
      {mayRead && !measurements && !error && (
        <p class="dim" role="status">
          Counting series…
        </p>
      )}
      {measurements && !matches.length && (
        <p class="dim">{find ? 'No matches' : 'This retention policy has no data.'}</p>
      )}
      {(measurements?.length === 0 || error) && <OtherPolicies db={db} rp={rp} />}
      {matches.slice(0, SHOWN_MAX).map((entry, at) => (
        <MeasurementDetails
          key={JSON.stringify([db, rp, entry.name])}
          db={db}
          rp={rp}
          {...entry}
          maxSeries={matches[0].series}
          isOpen={at < INITIALLY_EXPANDED}
        />
      ))}
      {matches.length > SHOWN_MAX && (
        <p class="dim">Showing the {SHOWN_MAX} measurements with the most series. Search to find others.</p>
      )}
    </div>
  )
}

/** Shows the duration of each retention policy and the database's size on disk. */
function RetentionSummary({ db }: { db: string }) {
  const [allPolicies, setAllPolicies] = useState<Policy[]>([])
  const [size, setSize] = useState<number | null>(null)
  useEffect(() => {
    if (!db) return
    policies(db).then(setAllPolicies, () => {})
    if (session.value?.admin) bytesOnDisk(db).then(setSize, () => {})
  }, [])
  return (
    <p class="dim">
      {allPolicies
        .map(
          policy =>
            `${policy.name}${policy.isDefault && allPolicies.length > 1 ? ' (default)' : ''}: retention ${policy.duration === '0s' ? 'infinite' : formatDuration(durationMs(policy.duration))}`,
        )
        .join(' · ')}
      {size !== null && ` · ${formatBytes(size)} on disk${session.value!.nodes > 1 ? ' (this node)' : ''}`}
    </p>
  )
}

async function bytesOnDisk(db: string): Promise<number> {
  const vars = await (await send('debug/vars')).json()
  const shards = Object.values<any>(vars).filter(
    entry => entry?.name === 'shard' && entry.tags.database === db,
  )
  return shards.reduce((sum, shard) => sum + (shard.values.diskBytes ?? 0), 0)
}

function MeasurementDetails({
  db,
  rp,
  name,
  series,
  maxSeries,
  isOpen,
}: MeasurementCardinality & { db: string; rp: string; maxSeries: number; isOpen: boolean }) {
  const [details, setDetails] = useState<Measurement | null>(null)
  const [tags, setTags] = useState<[string, number][]>([])
  const [error, setError] = useState('')
  async function loadDetails() {
    if (details) return
    try {
      const measurement = (await describe(db, rp, [name]))[name]
      setDetails(measurement)
      if (!measurement.tags.length) return
      const q = measurement.tags
        .map(
          tag => `SHOW TAG VALUES EXACT CARDINALITY FROM ${quoteIdent(name)} WITH KEY = ${quoteIdent(tag)}`,
        )
        .join('; ')
      const counts = new Map(
        (await query(q, { db, rp, isReadOnly: true })).series.map(entry => [
          entry.statement,
          Number(entry.values[0][0]),
        ]),
      )
      setTags(
        measurement.tags
          .map((tag, at): [string, number] => [tag, counts.get(at) ?? 0])
          .sort((a, b) => b[1] - a[1]),
      )
    } catch (error) {
      setError((error as Error).message)
    }
  }
  const suspicious = tags.find(
    ([, values]) => values >= SUSPICIOUS_VALUES && values >= series * SUSPICIOUS_SHARE,
  )
  return (
    <details class="section" open={isOpen} onToggle={event => event.currentTarget.open && loadDetails()}>
      <summary>
        <h2>{name}</h2>
        <meter min={0} max={maxSeries} value={series} aria-label={`Series in ${name}`} />
        <span class="n">{formatCount(series)} series</span>
      </summary>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      {suspicious && (
        <p class="notice">
          <b>{suspicious[0]}</b> has {formatCount(suspicious[1])} values, nearly one per series. If it
          identifies requests or sessions, store it as a field, because each tag value creates a new series.
        </p>
      )}
      {details && (
        <div class="two">
          <div>
            <h3>Tag cardinality</h3>
            {!details.tags.length && <p class="dim">No tags</p>}
            {tags.map(([tag, values]) => (
              <div class="meter">
                <span>{tag}</span>
                <meter min={0} max={tags[0][1]} value={values} aria-label={`Values of ${tag}`} />
                <span class="n">{formatCount(values)}</span>
              </div>
            ))}
          </div>
          <div>
            <h3>Fields</h3>
            <div class="chips">
              {Object.entries(details.fields).map(([field, type]) => (
                <a
                  href={link({
                    page: 'explore',
                    db,
                    rp,
                    view: '',
                    find: '',
                    q: chartQuery(name, field, type),
                  })}
                >
                  {field} <small>{type}</small>
                </a>
              ))}
            </div>
          </div>
        </div>
      )}
    </details>
  )
}
