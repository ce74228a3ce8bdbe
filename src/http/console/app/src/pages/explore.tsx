// A query and its answer, as chart or table. The address holds both the query and the time: what is new goes there first.
import { useEffect, useRef, useState } from 'preact/hooks'
import { go, link, route } from '../address'
import { type Answer, type Parsed, ident, parametersOf, parseQuery, query, refusal, send } from '../api'
import { DatabaseChoice, RangeChoice, chosenDatabase, refreshMs } from '../controls'
import { confirmed } from '../dialog'
import { Editor } from '../editor'
import { queryHistory, remember } from '../history'
import { Menu } from '../menu'
import { OtherPolicies } from '../policy-choice'
import { Preview } from '../preview'
import { type Schema, chartOf, forgetSchema, schema } from '../schema'
import { copy, loadDatabases, say } from '../session'
import { instant, stepFor } from '../time-range'
import { Tree } from '../tree'
import { type Expanded, expand, hasSecretInComment, parametersFor } from '../variables'
import { Results } from './results'

const PREVIEWS_MAX = 6
const FIND_AFTER_MS = 250
/** Points a chart gets at most, and the width each wants. */
const POINTS_MAX = 400
const POINT_PX = 3
/** Statements that ignore the retention policy selector. This only chooses the words of the confirmation. */
const DELETES_POINTS = /\b(?:delete|drop\s+(?:series|measurement))\b/i

/** Where and how an answer was asked for. */
export type Shown = {
  answer: Answer; q: string; expanded: Expanded; parsed: Parsed; db: string; rp: string; params: object
  from: number; to: number; step: number; at: number
}

/** Why a query is sent. Only the Run button may change anything. */
type Trigger = 'run' | 'address' | 'refresh'

const NO_SCHEMA: Schema = { measurements: {}, hasMore: false }

export function Explore() {
  const { q, rp, from, to } = route.value
  const db = chosenDatabase()
  const [known, setKnown] = useState(NO_SCHEMA)
  const [find, setFind] = useState('')
  const [text, setText] = useState(q)
  const [given, setGiven] = useState({ text: q })
  const [shown, setShown] = useState<Shown | null>(null)
  const [failure, setFailure] = useState<{ q: string; message: string } | null>(null)
  /** A change that came with the address and waits for Run. */
  const [held, setHeld] = useState('')
  const [rows, setRows] = useState<number | null>(null)
  const [plan, setPlan] = useState('')
  const [isTreeOpen, setTreeOpen] = useState(false)
  const box = useRef<HTMLDivElement>(null)
  /** Cancels the request in flight, if there is one. */
  const stop = useRef<AbortController | undefined>(undefined)
  /** What the user wants run, until it is: a link alone changes nothing. */
  const wanted = useRef<string | null>(null)
  /** The query of the address when it last changed. */
  const loaded = useRef(q)
  const older = useRef(-1)
  /** The database and retention policy whose schema is loaded whole. */
  const wholeOf = useRef('')
  const scope = JSON.stringify([db, rp])
  const error = failure?.message ?? ''

  const put = (q: string) => {
    setText(q)
    setGiven({ text: q })
  }

  const range = () => {
    const now = Date.now()
    const [start, end] = [instant(from, now), instant(to, now)]
    const step = stepFor(end - start, Math.min(POINTS_MAX, (box.current?.clientWidth ?? 900) / POINT_PX))
    return { start, end, step, now, params: parametersFor(start, end, step) }
  }

  const fail = (q: string, error: unknown) => setFailure({ q, message: expand(q).relocate((error as Error).message) })

  /** Runs `work` in place of the request in flight, and shows its error. A refresh shows no progress. */
  async function request<T>(q: string, trigger: Trigger, work: (signal: AbortSignal) => Promise<T>): Promise<T | undefined> {
    stop.current?.abort()
    const controller = (stop.current = new AbortController())
    if (trigger !== 'refresh') setRows(0)
    try {
      return await work(controller.signal)
    } catch (error) {
      if (!controller.signal.aborted) fail(q, error)
    } finally {
      if (stop.current === controller) {
        stop.current = undefined
        setRows(null)
      }
    }
  }

  const ask = (q: string, trigger: Trigger) => request(q, trigger, async signal => {
    if (trigger !== 'refresh') setPlan('')
    const { start, end, step, now, params } = range()
    const expanded = expand(q)
    const parsed = q.trim() ? await parseQuery(expanded.text, params, signal) : null
    const isHeld = parsed?.effect !== 'read' && trigger !== 'run'
    // A change that failed leaves the previous result on the page, whose refresh must not clear the error.
    if (isHeld && trigger === 'refresh') return
    setHeld(isHeld ? q : '')
    if (!parsed || isHeld) {
      setShown(null)
      return setFailure(null)
    }
    const answer = await query(expanded.text, {
      db, rp, params, signal, isReadOnly: parsed.effect === 'read', hasExactTimes: !/\btime\s*\(/i.test(q),
      onRows: trigger === 'refresh' ? undefined : setRows,
    })
    setShown({ answer, q, expanded, parsed, db, rp, params, from: start, to: end, step, at: now })
    // A refresh leaves the error of a query that is still being edited.
    setFailure(old => (trigger === 'refresh' && old?.q !== q ? old : null))
    if (parsed.effect !== 'read') {
      forgetSchema()
      await loadDatabases()
    }
  })

  async function run(q = text) {
    // A text that does not parse stays out of the address and the history, because it may hold a password.
    const parsed = await request(q, 'run', signal => parseQuery(expand(q).text, range().params, signal))
    if (!parsed) return
    const title = 'This changes or removes something' + (DELETES_POINTS.test(q) ? `. Points are deleted from every retention policy of ${db}` : '')
    if (parsed.effect === 'destructive' && !(await confirmed(title, q))) return
    const hasSecret = parsed.hasSecret || hasSecretInComment(q)
    if (q.trim() && !hasSecret) remember({ q, db, rp })
    older.current = -1
    if (q === route.value.q || hasSecret) return ask(q, 'run')
    wanted.current = q
    go({ q, db, rp })
  }

  useEffect(() => {
    // What is here whole is searched by the tree itself.
    if (!db || (find && wholeOf.current === scope)) return
    let isWanted = true
    const show = (found: Schema) => {
      if (!isWanted) return
      if (!find) wholeOf.current = found.hasMore ? '' : scope
      setKnown(found)
    }
    const later = setTimeout(() => schema(db, rp, find).then(show, () => show(NO_SCHEMA)), find ? FIND_AFTER_MS : 0)
    return () => {
      isWanted = false
      clearTimeout(later)
    }
  }, [scope, find])

  useEffect(() => {
    const isWanted = wanted.current === q
    wanted.current = null
    // The editor keeps its draft if only the range or the policy changed, and what was typed after Run.
    if (!isWanted && q !== loaded.current) put(q)
    loaded.current = q
    ask(q, isWanted ? 'run' : 'address')
  }, [q, from, to, db, rp])
  useEffect(() => () => stop.current?.abort(), [])

  const interval = shown?.parsed.effect === 'read' ? refreshMs() : undefined
  // A query with a password in a comment is shown without being in the address.
  const refreshed = shown && hasSecretInComment(shown.q) ? shown.q : q
  useEffect(() => {
    if (!interval) return
    // A tick is skipped while a request is in flight, so slow queries do not pile up.
    const timer = setInterval(() => document.hidden || stop.current || wanted.current !== null || ask(refreshed, 'refresh'), interval)
    return () => clearInterval(timer)
  }, [interval, refreshed, from, to, db, rp])

  const draw = (q: string) => {
    put(q)
    setTreeOpen(false)
    run(q)
  }
  const drawField = (measurement: string, field: string) => draw(chartOf(measurement, field, known.measurements[measurement]?.fields[field]))
  const splitBy = (measurement: string, tag: string) => {
    const by = ', ' + ident(tag)
    if (!text.includes('time($step)') || !text.includes(ident(measurement))) {
      const [field, type] = Object.entries(known.measurements[measurement].fields)[0]
      return draw(chartOf(measurement, field, type, [tag]))
    }
    draw(text.includes(by) ? text.replace(by, '') : text.replace('time($step)', 'time($step)' + by))
  }
  const stepBack = (by: 1 | -1) => {
    older.current = Math.max(-1, Math.min(queryHistory.value.length - 1, older.current + by))
    put(older.current < 0 ? q : queryHistory.value[older.current].q)
  }

  async function explain() {
    try {
      const answer = await query('EXPLAIN ANALYZE ' + expand(text).text, { db, rp, params: range().params, isReadOnly: true })
      setPlan(answer.series.flatMap(series => series.values.map(row => row[0])).join('\n'))
    } catch (error) {
      setFailure({ q: text, message: (error as Error).message })
    }
  }

  async function save() {
    const { expanded, db, rp, params } = shown!
    const body = parametersOf(expanded.text, { db, rp, params, isReadOnly: true })
    body.set('spreadsheet', 'true')
    const reply = await send('query', { method: 'POST', body, headers: { Accept: 'application/csv' } })
    if (!reply.ok) return say((await refusal(reply)).message)
    const address = URL.createObjectURL(await reply.blob())
    Object.assign(document.createElement('a'), { href: address, download: `${db}.csv` }).click()
    setTimeout(() => URL.revokeObjectURL(address), 1000)
  }

  const exactLink = () => {
    const { start, end } = range()
    return location.href.split('#')[0] + link({ from: String(Math.round(start)), to: String(Math.round(end)) })
  }

  const isWaiting = Boolean(q) && text === q && held === q && rows === null && !error
  const isBlank = !shown && !error && !q && rows === null
  const names = Object.keys(known.measurements)
  return <div class="explore">
    <Tree schema={known} find={find} q={text} isOpen={isTreeOpen} onFind={setFind} onField={drawField} onTag={splitBy} />
    <div class="work" ref={box}>
      <h1 class="hidden-text">Explore</h1>
      <div class="bar">
        <button class="ghost small-only" onClick={() => setTreeOpen(!isTreeOpen)} aria-expanded={isTreeOpen}>Fields</button>
        <DatabaseChoice />
        <RangeChoice />
        <span class="space" />
        <Menu label="Link" class="wide-only">{close => <>
          <button class="pick" onClick={() => { copy(location.href, 'Link'); close() }}>Copy link <small>its time moves on</small></button>
          <button class="pick" onClick={() => { copy(exactLink(), 'Link'); close() }}>Copy link to exactly this time</button>
        </>}</Menu>
        <button class="ghost wide-only" onClick={explain} disabled={!text.trim()}>Explain</button>
        {rows === null
          ? <button class="main" onClick={() => run()}>Run <kbd>Ctrl ↵</kbd></button>
          : <button class="main stop" onClick={() => { stop.current?.abort(); setRows(null) }}>Stop</button>}
      </div>
      <Editor given={given} schema={known} db={db} error={error} onChange={setText} onRun={run} onStep={stepBack} />
      {isWaiting && <p class="notice">This came with a link and changes something. It runs when you press Run.</p>}
      {error && <p class="error" role="alert">{error}</p>}
      {plan && <pre class="plan" tabIndex={0}>{plan}</pre>}
      {rows !== null && rows > 0 && <p class="dim" role="status">{rows.toLocaleString('en')} rows so far</p>}
      {shown && <Results key={JSON.stringify([shown.q, shown.db, shown.rp])} shown={shown} isOld={Boolean(error)} onSave={save} />}
      {isBlank && !find && !names.length && <OtherPolicies db={db} rp={rp} />}
      {isBlank && names.slice(0, PREVIEWS_MAX).map(name =>
        <Preview key={[scope, name, from, to].join()} db={db} rp={rp} measurement={name} params={() => range().params} onPick={field => drawField(name, field)} />)}
    </div>
  </div>
}
