// Points by hand, and files of them. On an empty server this is the first page.
import { signal } from '@preact/signals'
import { useState } from 'preact/hooks'
import { go, route } from '../address'
import { type Refused, ident, query, refusal, send } from '../api'
import { chosenDatabase } from '../controls'
import { confirmed } from '../dialog'
import { bytes, count } from '../format'
import { Headings, type Target, pieces } from '../import'
import { badLines } from '../line-protocol'
import { PolicyChoice } from '../policy-choice'
import { chartOf, describe, forgetSchema } from '../schema'
import { databases, loadDatabases, may, me, say } from '../session'
import { type Draft, Rejects } from './rejects'

const PRECISIONS: [string, string][] = [['ns', 'nanoseconds'], ['u', 'microseconds'], ['ms', 'milliseconds'], ['s', 'seconds'], ['m', 'minutes'], ['h', 'hours']]
const BAD_LINES_SHOWN = 20

/** An hour of temperatures of three cities. */
function sample(): string {
  const cities: [string, number][] = [['Oslo', 4], ['Lisbon', 17], ['Nairobi', 24]]
  const now = Date.now()
  return Array.from({ length: 61 }, (_, at) => 60 - at).flatMap(minute => cities.map(([city, usual]) =>
    `weather,city=${city} temperature=${(usual + 3 * Math.sin(minute / 9 + usual) + Math.random()).toFixed(1)} ${now - minute * 60_000}`)).join('\n')
}

async function put(lines: string, { db, policy }: Target, precision: string) {
  const target = new URLSearchParams({ db, rp: policy, precision })
  const reply = await send('write?' + target, { method: 'POST', body: lines })
  if (!reply.ok) throw await refusal(reply)
}

const createDatabase = (db: string) => query('CREATE DATABASE ' + ident(db), { isUrgent: true })

/** Offers to create a missing database, whose name may be a typo. Returns false if the user declines. */
async function ensure(db: string): Promise<boolean> {
  if (!databases.value?.includes(db)) await loadDatabases()
  // Only administrators create databases. For other users, the write itself reports what is wrong.
  if (databases.value?.includes(db) || !me.value?.admin) return true
  if (!(await confirmed(`Database ${db} does not exist. Create it?`, 'CREATE DATABASE ' + ident(db)))) return false
  await createDatabase(db)
  return true
}

export function Write({ isFirst }: { isFirst?: boolean }) {
  const [db, setDb] = useState(isFirst ? route.value.db || 'demo' : chosenDatabase('WRITE'))
  const [policy, setPolicy] = useState(route.value.rp)
  const [text, setText] = useState(isFirst ? sample() : '')
  const [precision, setPrecision] = useState(isFirst ? 'ms' : 'ns')
  const [error, setError] = useState('')
  const [isBusy, setBusy] = useState(false)
  const bad = text.length < 1e6 ? badLines(text) : []

  async function write() {
    setError('')
    setBusy(true)
    try {
      // The first page exists to create a database, and there is no other name that a typo could have missed.
      if (isFirst && !databases.value?.includes(db)) await createDatabase(db)
      else if (!(await ensure(db))) return
      await put(text, { db, policy }, precision)
      say(`Written to ${db}`)
      forgetSchema()
      await loadDatabases()
      // The write has succeeded, so a chart that cannot be shown is not an error.
      if (may('READ', db)) await show().catch(() => {})
    } catch (error) {
      setError((error as Error).message)
    } finally {
      setBusy(false)
    }
  }
  /** Draws the first field of the first line. */
  async function show() {
    const name = /^\s*((?:\\.|[^\\, ])+)/m.exec(text.replace(/^\s*(#.*)?\n/gm, ''))![1].replace(/\\(.)/g, '$1')
    const { fields, tags } = (await describe(db, policy, [name]))[name]
    const [field, type] = Object.entries(fields)[0] ?? []
    if (field) go({ page: 'explore', db, rp: policy, from: 'now-1h', to: 'now', view: 'chart', q: chartOf(name, field, type, tags.slice(0, 1)) })
  }

  const mend = (draft: Draft) => {
    setDb(draft.db)
    setPolicy(draft.policy)
    setPrecision(draft.precision)
    setText(draft.text)
    scrollTo({ top: 0 })
  }

  return <div class="page narrow">
    <header><h1>{isFirst ? 'No data yet. Let us change that.' : 'Write'}</h1></header>
    {isFirst && <p class="lead">These are temperatures of three cities in line protocol: <code>measurement,tag=value field=value time</code>.
      Write them, and you see them.</p>}
    <div class="bar">
      <label class="choice">Database <input value={db} list="databases" onInput={event => { setDb(event.currentTarget.value); setPolicy('') }} /></label>
      <PolicyChoice db={db} rp={policy} onChange={setPolicy} />
      <datalist id="databases">{databases.value?.map(name => <option value={name} />)}</datalist>
      <label class="choice">Times in <select value={precision} onChange={event => setPrecision(event.currentTarget.value)}>
        {PRECISIONS.map(([value, name]) => <option value={value}>{name}</option>)}</select></label>
    </div>
    <textarea rows={10} spellcheck={false} aria-label="Points in line protocol" placeholder="weather,city=Oslo temperature=4.2" value={text}
      onInput={event => setText(event.currentTarget.value)} />
    {bad.length > 0 && <div class="notice" role="status">
      <b>{bad.length === 1 ? 'A line is no point' : `${count(bad.length)} lines are no points`}</b>
      <ul>{bad.slice(0, BAD_LINES_SHOWN).map(({ line, reason }) => <li>Line {line}: {reason}</li>)}</ul>
    </div>}
    {error && <p class="error" role="alert">{error}</p>}
    <p><button class="main big" onClick={write} disabled={!text.trim() || !db || isBusy}>{isFirst ? 'Write them and show me' : may('READ', db) ? 'Write and show' : 'Write'}</button></p>
    {!isFirst && <Rejects db={db} onMend={mend} />}
    <Files db={db} policy={policy} precision={precision} isFirst={isFirst} />
    <details open={isFirst}><summary>Send from a program</summary><pre tabIndex={0}>{programs(db)}</pre></details>
  </div>
}

function programs(db: string): string {
  const address = new URL('..', location.href).href.replace(/\/$/, '')
  const login = me.value?.users ? ` -u 'user:password'` : ''
  const telegraf = me.value?.users ? '\n  username = "user"\n  password = "password"' : ''
  return `curl${login} '${address}/write?db=${encodeURIComponent(db)}' --data-binary 'weather,city=Oslo temperature=4.2'

# telegraf.conf
[[outputs.influxdb]]
  urls = ["${address}"]
  database = "telegraf"${telegraf}`
}

type Progress = { name: string; read: number; size: number; isDone: boolean; refused: Map<string, number> }

// The state of an import outlives its page, because the first page is replaced as soon as a database exists.
const importProgress = signal<Progress | null>(null)
const importError = signal('')

function Files({ db, policy, precision, isFirst }: Target & { precision: string; isFirst?: boolean }) {
  const [isOver, setOver] = useState(false)
  const [progress, error] = [importProgress.value, importError.value]
  const setProgress = (progress: Progress | null) => void (importProgress.value = progress)

  function report(problem: string) {
    say(problem)
    if (isFirst) go({ page: 'write' })
  }

  async function take(file: File) {
    importError.value = ''
    setProgress(null)
    const refused = new Map<string, number>()
    const headings = new Headings({ db, policy })
    let run = 0
    try {
      for await (const { text, read } of pieces(file)) {
        const batches = headings.read(text)
        const statements = headings.statements.slice(run)
        if (statements.length) {
          if (!(await confirmed(`${file.name} wants this run first`, statements.join('\n')))) return setProgress(null)
          for (const statement of statements) await query(statement, { isUrgent: true })
          await loadDatabases()
          run = headings.statements.length
        }
        for (const { lines, ...target } of batches) {
          if (!(await ensure(target.db))) throw new Error(`The import stopped because database ${target.db} does not exist.`)
          await put(lines, target, precision).catch((error: Refused) => {
            if (error.status !== 400) throw error
            for (const [reason, lines] of reasons(error.message)) refused.set(reason, (refused.get(reason) ?? 0) + lines)
          })
        }
        setProgress({ name: file.name, read, size: file.size, isDone: false, refused })
      }
      setProgress({ name: file.name, read: file.size, size: file.size, isDone: true, refused })
      forgetSchema()
      await loadDatabases()
      if (refused.size) report(`${file.name} has rejected lines`)
      else say(`${file.name} is written`)
    } catch (error) {
      importError.value = (error as Error).message
      report(`The import of ${file.name} failed`)
    }
  }
  return <>
    <label class={isOver ? 'drop over' : 'drop'} onDragOver={event => { event.preventDefault(); setOver(true) }} onDragLeave={() => setOver(false)}
      onDrop={event => { event.preventDefault(); setOver(false); const file = event.dataTransfer?.files[0]; if (file) take(file) }}>
      <input type="file" class="hidden-text" onChange={event => { const file = event.currentTarget.files?.[0]; if (file) take(file) }} />
      <b>Drop a file of lines here</b> or choose one; exports of InfluxDB and gzip too
      {progress && <><progress max={progress.size} value={progress.read} aria-label={progress.name} /><span role="status">{bytes(progress.read)} of {bytes(progress.size)}{progress.isDone && ', done'}</span></>}
    </label>
    {error && <p class="error" role="alert">{error}</p>}
    {progress && progress.refused.size > 0 && <div class="notice"><b>Refused</b>
      <ul>{[...progress.refused].map(([reason, lines]) => <li>{count(lines)} × {reason}</li>)}</ul></div>}
  </>
}

/** How many lines were refused, by why: `unable to parse '…': why` for each bad one, and a count of dropped points. */
export function reasons(message: string): Map<string, number> {
  const found = new Map<string, number>()
  const add = (reason: string, lines: number) => found.set(reason, (found.get(reason) ?? 0) + lines)
  const dropped = /^partial write: ([^]*) dropped=(\d+)$/.exec(message)
  const text = dropped ? dropped[1] : message
  const bad = [...text.matchAll(/unable to parse '[^]*?': (.*)(?=\n|$)/g)]
  bad.forEach(([, reason]) => add(reason, 1))
  if (!bad.length) add(text, Number(dropped?.[2] ?? 1))
  return found
}
