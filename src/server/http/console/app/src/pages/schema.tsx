// The Schema page: the series and size of each measurement, and value cardinality per tag.
import { useEffect, useState } from 'preact/hooks'
import { navigate, link, route } from '../address'
import type { Row } from '../admin'
import { quoteIdent, query, send } from '../api'
import { DatabasePicker, selectedDatabase } from '../controls'
import { countOf, formatBytes, formatCount, durationMs, formatDuration } from '../format'
import { OtherPolicies } from '../policy-choice'
import { type Measurement, type Policy, chartQuery, describe, policies } from '../schema'
import { hasPrivilege, session } from '../session'
import { Notices, formatSize, useReport } from '../usage'

/** The maximum number of measurements listed. */
const SHOWN_MAX = 100
/** The number of measurements that start expanded, which loads their tag cardinality. */
const INITIALLY_EXPANDED = 3
/** With more series than this, sizes are measured only on request, because that visits every series. */
const AUTO_SIZES_SERIES_MAX = 100_000

/**
 * The page warns about a tag that has at least this many values, and at least `SUSPICIOUS_SHARE` values per
 * series. Such a tag is usually an ID that should be a field.
 */
const SUSPICIOUS_VALUES = 5000
const SUSPICIOUS_SHARE = 0.8

type MeasurementCardinality = { name: string; series: number }

const totalSeries = (all: MeasurementCardinality[]) => all.reduce((sum, entry) => sum + entry.series, 0)

export function SchemaPage() {
  const db = selectedDatabase()
  const { find, rp } = route.value
  const mayRead = hasPrivilege('READ', db)
  const [measurements, setMeasurements] = useState<MeasurementCardinality[] | null>(null)
  const [error, setError] = useState('')
  const [allPolicies, setAllPolicies] = useState<Policy[]>([])
  const [order, setOrder] = useState('series')
  const usage = useReport('SHOW MEASUREMENT USAGE ON ' + quoteIdent(db), db)
  useEffect(() => {
    let isCurrent = true
    setAllPolicies([])
    if (db && mayRead)
      policies(db).then(
        found => isCurrent && setAllPolicies(found),
        () => {},
      )
    return () => void (isCurrent = false)
  }, [db, mayRead])
  useEffect(() => {
    setMeasurements(null)
    setError('')
    const controller = new AbortController()
    if (db && mayRead)
      query('SHOW SERIES EXACT CARDINALITY', { db, rp, signal: controller.signal, isReadOnly: true }).then(
        result => {
          const counts = result.series.map(({ name, values }) => ({ name, series: Number(values[0][0]) }))
          setMeasurements(counts.sort((a, b) => b.series - a.series || a.name.localeCompare(b.name)))
          if (counts.length && totalSeries(counts) <= AUTO_SIZES_SERIES_MAX) usage.load()
        },
        error => controller.signal.aborted || setError(error.message),
      )
    return () => controller.abort()
  }, [db, rp, mayRead])
  const needle = find.toLowerCase()
  const matches = (measurements ?? []).filter(({ name }) => name.toLowerCase().includes(needle))
  const policy = rp || allPolicies.find(({ isDefault }) => isDefault)?.name
  const sizes = new Map(
    usage.rows?.filter(row => row.retention_policy === policy).map(row => [row.measurement, row]),
  )
  const bytesOf = ({ name }: MeasurementCardinality): number => sizes.get(name)?.bytes ?? 0
  const bySize = [...matches].sort((a, b) => bytesOf(b) - bytesOf(a))
  const isBySize = order === 'size' && sizes.size > 0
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
            {formatCount(totalSeries(measurements))} series in {countOf(measurements.length, 'measurement')}
          </span>
        )}
        {sizes.size > 0 && (
          <select aria-label="Order" value={order} onChange={event => setOrder(event.currentTarget.value)}>
            <option value="series">Most series first</option>
            <option value="size">Largest first</option>
          </select>
        )}
        {Boolean(measurements?.length) && !usage.rows && (
          <button class="ghost" disabled={usage.isLoading} onClick={usage.load}>
            {usage.isLoading ? 'Measuring…' : 'Measure sizes'}
          </button>
        )}
      </header>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      <Notices report={usage} />
      {mayRead ? (
        <RetentionSummary key={db} db={db} allPolicies={allPolicies} usage={usage.rows} />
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
      {(isBySize ? bySize : matches).slice(0, SHOWN_MAX).map((entry, at) => (
        <MeasurementDetails
          key={JSON.stringify([db, rp, entry.name])}
          db={db}
          rp={rp}
          {...entry}
          maxSeries={matches[0].series}
          size={sizes.get(entry.name)}
          maxBytes={bytesOf(bySize[0])}
          isOpen={at < INITIALLY_EXPANDED}
        />
      ))}
      {matches.length > SHOWN_MAX && (
        <p class="dim">
          Showing the {SHOWN_MAX} measurements with the most {isBySize ? 'bytes' : 'series'}. Search to find
          others.
        </p>
      )}
    </div>
  )
}

/** Shows the duration of each retention policy and the database's size on disk. */
function RetentionSummary(props: { db: string; allPolicies: Policy[]; usage: Row[] | null }) {
  const { db, allPolicies, usage } = props
  const [size, setSize] = useState<number | null>(null)
  useEffect(() => {
    if (db && session.value?.admin) bytesOnDisk(db).then(setSize, () => {})
  }, [usage])
  // In a cluster, this node's files and one replica of all shards are not comparable.
  const overhead =
    size && usage && session.value!.nodes === 1 ? usage.reduce((rest, row) => rest - row.bytes, size) : 0
  return (
    <p class="dim">
      {allPolicies
        .map(
          policy =>
            `${policy.name}${policy.isDefault && allPolicies.length > 1 ? ' (default)' : ''}: retention ${policy.duration === '0s' ? 'infinite' : formatDuration(durationMs(policy.duration))}`,
        )
        .join(' · ')}
      {size !== null && ` · ${formatBytes(size)} on disk${session.value!.nodes > 1 ? ' (this node)' : ''}`}
      {overhead > 0 && `, of which ${formatBytes(overhead)} are series keys, indexes and other overhead`}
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
  size,
  maxBytes,
  isOpen,
}: MeasurementCardinality & {
  db: string
  rp: string
  maxSeries: number
  size?: Row
  maxBytes: number
  isOpen: boolean
}) {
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
      <summary class={size ? 'sized' : undefined}>
        <h2>{name}</h2>
        <meter min={0} max={maxSeries} value={series} aria-label={`Series in ${name}`} />
        <span class="n">{formatCount(series)} series</span>
        {size && (
          <>
            <meter min={0} max={maxBytes || 1} value={size.bytes} aria-label={`Size of ${name}`} />
            <span class="n size">{formatSize(size)}</span>
          </>
        )}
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
