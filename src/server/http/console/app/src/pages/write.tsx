// The Write page: enter line protocol or import a file. It is also the onboarding page of an empty server.
import { useState } from 'preact/hooks'
import { navigate, route } from '../address'
import { quoteIdent, query, responseError, send } from '../api'
import { selectedDatabase } from '../controls'
import { askConfirmation } from '../dialog'
import { formatCount } from '../format'
import type { Target } from '../import/steps'
import { invalidLines } from '../line-protocol'
import { PolicyPicker } from '../policy-choice'
import { PrecisionPicker } from '../precision'
import { chartQuery, describe, clearSchemaCache } from '../schema'
import { databases, loadDatabases, hasPrivilege, session, showToast } from '../session'
import { FileImport } from './file-import'
import { type Draft, Rejects } from './rejects'

const INVALID_LINES_SHOWN = 20

/** Generates one hour of temperatures for three cities. */
function sampleData(): string {
  const cities: [string, number][] = [
    ['Oslo', 4],
    ['Lisbon', 17],
    ['Nairobi', 24],
  ]
  const now = Date.now()
  return Array.from({ length: 61 }, (_, at) => 60 - at)
    .flatMap(minute =>
      cities.map(
        ([city, baseline]) =>
          `weather,city=${city} temperature=${(baseline + 3 * Math.sin(minute / 9 + baseline) + Math.random()).toFixed(1)} ${now - minute * 60_000}`,
      ),
    )
    .join('\n')
}

async function writeLines(lines: string, { db, policy }: Target, precision: string) {
  const target = new URLSearchParams({ db, rp: policy, precision, unsigned: 'true' })
  const response = await send('write?' + target, { method: 'POST', body: lines })
  if (!response.ok) throw await responseError(response)
}

const createDatabase = (db: string) => query('CREATE DATABASE ' + quoteIdent(db), { skipsQueue: true })

/** Offers to create a missing database, whose name may be a typo. Returns false if the user declines. */
async function ensureDatabase(db: string): Promise<boolean> {
  if (!databases.value?.includes(db)) await loadDatabases()
  // Only admins can create databases. For other users, the write itself returns the error.
  if (databases.value?.includes(db) || !session.value?.admin) return true
  if (
    !(await askConfirmation(`Database ${db} does not exist. Create it?`, 'CREATE DATABASE ' + quoteIdent(db)))
  )
    return false
  await createDatabase(db)
  return true
}

export function Write({ isOnboarding }: { isOnboarding?: boolean }) {
  const [db, setDb] = useState(isOnboarding ? route.value.db || 'demo' : selectedDatabase('APPEND'))
  const [policy, setPolicy] = useState(route.value.rp)
  const [text, setText] = useState(isOnboarding ? sampleData() : '')
  const [precision, setPrecision] = useState(isOnboarding ? 'ms' : 'ns')
  const [error, setError] = useState('')
  const [isBusy, setBusy] = useState(false)
  const invalid = text.length < 1e6 ? invalidLines(text) : []

  async function write() {
    setError('')
    setBusy(true)
    try {
      // During onboarding no database exists yet, so the name cannot be a typo and needs no confirmation.
      if (isOnboarding && !databases.value?.includes(db)) await createDatabase(db)
      else if (!(await ensureDatabase(db))) return
      await writeLines(text, { db, policy }, precision)
      showToast(`Written to ${db}`)
      clearSchemaCache()
      await loadDatabases()
      // The write has succeeded, so a chart that cannot be shown is not an error.
      if (hasPrivilege('READ', db)) await plotFirstField().catch(() => {})
    } catch (error) {
      setError((error as Error).message)
    } finally {
      setBusy(false)
    }
  }
  /** Opens the first measurement that was written in Explore and plots its first field. */
  async function plotFirstField() {
    const name = /^\s*((?:\\.|[^\\, ])+)/m
      .exec(text.replace(/^\s*(#.*)?\n/gm, ''))![1]
      .replace(/\\(.)/g, '$1')
    const { fields, tags } = (await describe(db, policy, [name]))[name]
    const [field, type] = Object.entries(fields)[0] ?? []
    if (field)
      navigate({
        page: 'explore',
        db,
        rp: policy,
        from: 'now-1h',
        to: 'now',
        view: '',
        q: chartQuery(name, field, type, tags.slice(0, 1)),
      })
  }

  const loadDraft = (draft: Draft) => {
    setDb(draft.db)
    setPolicy(draft.policy)
    setPrecision(draft.precision)
    setText(draft.text)
    scrollTo({ top: 0 })
  }

  return (
    <div class="page narrow">
      <header>
        <h1>{isOnboarding ? 'No data yet' : 'Write'}</h1>
      </header>
      {isOnboarding && (
        <p class="lead">
          This sample has temperatures for three cities, in line protocol:{' '}
          <code>measurement,tag=value field=value time</code>. Write it to see your first chart.
        </p>
      )}
      <div class="bar">
        <label class="choice">
          Database{' '}
          <input
            value={db}
            list="databases"
            onInput={event => {
              setDb(event.currentTarget.value)
              setPolicy('')
            }}
          />
        </label>
        <PolicyPicker db={db} rp={policy} onChange={setPolicy} />
        <datalist id="databases">
          {databases.value?.map(name => (
            <option value={name} />
          ))}
        </datalist>
        <PrecisionPicker value={precision} onChange={setPrecision} />
      </div>
      <textarea
        rows={10}
        spellcheck={false}
        aria-label="Points in line protocol"
        placeholder="weather,city=Oslo temperature=4.2"
        value={text}
        onInput={event => setText(event.currentTarget.value)}
      />
      {invalid.length > 0 && (
        <div class="notice" role="status">
          <b>{invalid.length === 1 ? 'Invalid line' : `${formatCount(invalid.length)} invalid lines`}</b>
          <ul>
            {invalid.slice(0, INVALID_LINES_SHOWN).map(({ line, reason }) => (
              <li>
                Line {line}: {reason}
              </li>
            ))}
          </ul>
        </div>
      )}
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      <p>
        <button class="main big" onClick={write} disabled={!text.trim() || !db || isBusy}>
          {isOnboarding ? 'Write sample data' : hasPrivilege('READ', db) ? 'Write and explore' : 'Write'}
        </button>
      </p>
      {!isOnboarding && <Rejects db={db} onEdit={loadDraft} />}
      <FileImport db={db} policy={policy} isOnboarding={isOnboarding} />
      <details open={isOnboarding}>
        <summary>Write from curl or Telegraf</summary>
        <pre tabIndex={0}>{clientExamples(db)}</pre>
      </details>
    </div>
  )
}

function clientExamples(db: string): string {
  const url = new URL('..', location.href).href.replace(/\/$/, '')
  const login = session.value?.users ? ` -u 'user:password'` : ''
  const telegraf = session.value?.users ? '\n  username = "user"\n  password = "password"' : ''
  return `curl${login} '${url}/write?db=${encodeURIComponent(db)}' --data-binary 'weather,city=Oslo temperature=4.2'

# telegraf.conf
[[outputs.influxdb]]
  urls = ["${url}"]
  database = "telegraf"${telegraf}`
}
