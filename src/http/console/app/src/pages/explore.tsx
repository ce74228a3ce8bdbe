// A query and its answer, as chart or table. The address holds both the query and the time: what is new goes there first.
import { useEffect, useRef, useState } from 'preact/hooks'
import { go, instant, link, route, stepFor } from '../address'
import { type Answer, ident, isHarmless, parametersOf, query, refusal, send } from '../api'
import { DatabaseChoice, RangeChoice, chosenDatabase } from '../controls'
import { confirmed } from '../dialog'
import { Editor } from '../editor'
import { Menu } from '../menu'
import { Preview } from '../preview'
import { type Schema, chartOf, forgetSchema, schema } from '../schema'
import { copy, loadDatabases, mine, remember, say } from '../session'
import { Tree } from '../tree'
import { Results } from './results'

const PREVIEWS_MAX = 6
const FIND_AFTER_MS = 250
/** Points a chart gets at most, and the width each wants. */
const POINTS_MAX = 400
const POINT_PX = 3

/** Where and how an answer was asked for. */
export type Shown = { answer: Answer; q: string; params: object; from: number; to: number; step: number }

const DESTRUCTIVE = /(?:^|;)\s*(drop|delete|kill|revoke|alter)\b/im
const PASSWORD = /\bpassword\b/i

export function Explore() {
  const { q, from, to } = route.value
  const db = chosenDatabase()
  const [known, setKnown] = useState<Schema>({ measurements: {}, hasMore: false })
  const [find, setFind] = useState('')
  const [text, setText] = useState(q)
  const [given, setGiven] = useState({ text: q })
  const [shown, setShown] = useState<Shown | null>(null)
  const [error, setError] = useState('')
  const [rows, setRows] = useState<number | null>(null)
  const [plan, setPlan] = useState('')
  const [isTreeOpen, setTreeOpen] = useState(false)
  const box = useRef<HTMLDivElement>(null)
  const stop = useRef<AbortController | undefined>(undefined)
  /** What the user wants run, until it is: a link alone changes nothing. */
  const wanted = useRef<string | null>(null)
  const older = useRef(-1)
  /** The database whose schema is loaded whole. */
  const wholeOf = useRef('')

  const put = (q: string) => {
    setText(q)
    setGiven({ text: q })
  }

  const range = () => {
    const now = Date.now()
    const [start, end] = [instant(from, now), instant(to, now)]
    const step = stepFor(end - start, Math.min(POINTS_MAX, (box.current?.clientWidth ?? 900) / POINT_PX))
    const params = { from: Math.floor(start / (step * 1000)) * step * 1e9, to: Math.round(end) * 1e6, step: { duration: `${step}s` } }
    return { start, end, step, params }
  }

  async function ask(q: string, isWanted: boolean) {
    stop.current?.abort()
    setPlan('')
    if (!q.trim()) {
      setShown(null)
      return setError('')
    }
    const mine = (stop.current = new AbortController())
    const { start, end, step, params } = range()
    setRows(0)
    try {
      const hasExactTimes = !/\btime\s*\(/i.test(q)
      const answer = await query(q, { db, params, signal: mine.signal, isReadOnly: !isWanted, hasExactTimes, onRows: setRows })
      setShown({ answer, q, params, from: start, to: end, step })
      setError('')
      if (!isHarmless(q)) {
        forgetSchema()
        await loadDatabases()
      }
    } catch (error) {
      if (!mine.signal.aborted) setError((error as Error).message)
    }
    if (stop.current === mine) setRows(null)
  }

  async function run(q = text) {
    if (DESTRUCTIVE.test(q) && !(await confirmed('This changes or removes something', q))) return
    remember(q, db)
    older.current = -1
    if (q === route.value.q || PASSWORD.test(q)) return ask(q, true)
    wanted.current = q
    go({ q, db })
  }

  useEffect(() => {
    // What is here whole is searched by the tree itself.
    if (!db || (find && wholeOf.current === db)) return
    let isWanted = true
    const show = (found: Schema) => {
      if (!isWanted) return
      if (!find) wholeOf.current = found.hasMore ? '' : db
      setKnown(found)
    }
    const later = setTimeout(() => schema(db, find).then(show, () => show({ measurements: {}, hasMore: false })), find ? FIND_AFTER_MS : 0)
    return () => {
      isWanted = false
      clearTimeout(later)
    }
  }, [db, find])

  useEffect(() => {
    if (q !== text) put(q)
    const isWanted = wanted.current === q
    wanted.current = null
    if (isWanted || isHarmless(q)) ask(q, isWanted)
    else {
      stop.current?.abort()
      setShown(null)
      setError('')
    }
  }, [q, from, to, db])
  useEffect(() => () => stop.current?.abort(), [])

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
    older.current = Math.max(-1, Math.min(mine.value.length - 1, older.current + by))
    put(older.current < 0 ? q : mine.value[older.current].q)
  }

  async function explain() {
    try {
      const answer = await query('EXPLAIN ANALYZE ' + text, { db, params: range().params, isReadOnly: true })
      setPlan(answer.series.flatMap(series => series.values.map(row => row[0])).join('\n'))
    } catch (error) {
      setError((error as Error).message)
    }
  }

  async function save() {
    const { q, params } = shown!
    const body = parametersOf(q, { db, params, isReadOnly: true })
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

  const isWaiting = Boolean(q) && text === q && !isHarmless(q) && !shown && rows === null && !error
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
      {shown && <Results shown={shown} db={db} isOld={Boolean(error)} onSave={save} />}
      {!shown && !error && !q && rows === null && Object.keys(known.measurements).slice(0, PREVIEWS_MAX).map(name =>
        <Preview key={[db, name, from, to].join()} db={db} measurement={name} params={() => range().params} onPick={field => drawField(name, field)} />)}
    </div>
  </div>
}
