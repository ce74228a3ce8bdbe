// What the server is asked, and how its answers become series.
import { signal } from '@preact/signals'

/** A bigint is an integer that a number cannot hold exactly. */
export type Value = number | bigint | string | boolean | null
export type Series = { statement?: number; name: string; tags?: Record<string, string>; columns: string[]; values: Value[][] }
export type Answer = { series: Series[]; rows: number; ms: number; bytes: number; isCut: boolean; notes: string[] }
export class Refused extends Error {
  constructor(text: string, public status: number) {
    super(text)
  }
}

/** `Authorization`, kept in this tab alone: a cookie would speak for every page. */
export const login = signal<string | null>(sessionStorage.getItem('tidemark-login'))
export const needsLogin = signal(false)
/** The server does not answer. */
export const isAway = signal(false)

/** What the browser holds of one answer; the rest comes as CSV. */
export const ROWS_MAX = 200_000
/** Queries sent at a time: browsers have six connections to a server, and "End it" needs one. */
const QUERIES_MAX = 2
const AWAY_RETRY_MS = 2000

export function basic(user: string, password: string) {
  const utf8 = new TextEncoder().encode(`${user}:${password}`)
  return 'Basic ' + btoa(String.fromCharCode(...utf8))
}

/** `path` is relative to the server's root, wherever a proxy has put that. */
export async function send(path: string, init: RequestInit = {}): Promise<Response> {
  const headers = new Headers(init.headers)
  headers.set('X-Tidemark-Console', '1')
  if (login.value) headers.set('Authorization', login.value)
  try {
    // With credentials, a 401 would open the browser's own dialogue.
    const reply = await fetch('../' + path, { ...init, headers, credentials: 'omit' })
    isAway.value = false
    if (reply.status === 401) needsLogin.value = true
    return reply
  } catch (error) {
    if (init.signal?.aborted) throw error
    if (!isAway.value) lookForServer()
    throw new Refused('The server does not answer.', 0)
  }
}

function lookForServer() {
  isAway.value = true
  const look = setInterval(async () => {
    const isBack = await fetch('../ping', { credentials: 'omit' }).then(() => true, () => false)
    if (isBack) isAway.value = false
    if (!isAway.value) clearInterval(look)
  }, AWAY_RETRY_MS)
}

/** Asks for JSON of the console's own routes. */
export async function tell<T>(topic: string, init?: RequestInit): Promise<T> {
  const reply = await send('ui/api/' + topic, init)
  if (!reply.ok) throw await refusal(reply)
  return reply.json()
}

export async function refusal(reply: Response): Promise<Refused> {
  const text = await reply.text()
  try {
    return new Refused(JSON.parse(text).error ?? text, reply.status)
  } catch {
    return new Refused(text.trim() || `The server answers ${reply.status}.`, reply.status)
  }
}

let running = 0
const waiting: (() => void)[] = []

async function itsTurn() {
  if (running < QUERIES_MAX) running++
  else await new Promise<void>(go => waiting.push(go))
}

function leave() {
  const next = waiting.shift()
  if (next) next()
  else running--
}

export type Asked = {
  db?: string
  /** The retention policy of measurements that name none. */
  rp?: string
  /** Bound to `$name` in the query. */
  params?: object
  signal?: AbortSignal
  /** Refused by the server if it changes anything. */
  isReadOnly?: boolean
  /** Times as texts with all their digits instead of ms. */
  hasExactTimes?: boolean
  /** Does not wait for other queries. */
  isUrgent?: boolean
  onRows?(rows: number): void
}

export function parametersOf(q: string, asked: Asked) {
  const body = new URLSearchParams({ q })
  if (asked.db) body.set('db', asked.db)
  if (asked.rp) body.set('rp', asked.rp)
  if (asked.params) body.set('params', JSON.stringify(asked.params))
  if (asked.isReadOnly) body.set('readonly', 'true')
  return body
}

/** Takes an answer while it comes; lets go of the connection, which ends the query, when the browser has enough. */
export async function query(q: string, asked: Asked = {}): Promise<Answer> {
  if (!asked.isUrgent) await itsTurn()
  try {
    asked.signal?.throwIfAborted()
    const body = parametersOf(q, asked)
    body.set('chunked', 'true')
    if (!asked.hasExactTimes) body.set('epoch', 'ms')
    const begun = performance.now()
    const stop = new AbortController()
    asked.signal?.addEventListener('abort', () => stop.abort())
    const reply = await send('query', { method: 'POST', body, signal: stop.signal })
    const answer = new Joined(reply.status)
    const reader = reply.body!.pipeThrough(new TextDecoderStream()).getReader()
    let rest = ''
    for (;;) {
      const { done, value } = await reader.read()
      if (done) break
      answer.bytes += value.length
      const lines = (rest + value).split('\n')
      rest = lines.pop()!
      lines.forEach(line => answer.take(line))
      asked.onRows?.(answer.rows)
      if (answer.rows >= ROWS_MAX) {
        answer.isCut = true
        stop.abort()
        break
      }
    }
    if (!answer.isCut) answer.take(rest)
    answer.ms = performance.now() - begun
    return answer
  } finally {
    if (!asked.isUrgent) leave()
  }
}

/** Chunks of an answer, put together again. */
export class Joined implements Answer {
  series: Series[] = []
  rows = 0
  ms = 0
  bytes = 0
  isCut = false
  notes: string[] = []
  private lastKey = ''

  constructor(private status = 200) {}

  take(line: string) {
    if (!line.trim()) return
    const part = parseExact(line)
    if (part.error) throw new Refused(part.error, this.status)
    for (const result of part.results ?? []) {
      if (result.error) throw new Refused(result.error, this.status)
      for (const message of result.messages ?? []) this.notes.push(message.text)
      for (const series of result.series ?? []) this.add({ ...series, statement: result.statement_id, values: series.values ?? [] })
    }
  }

  private add(series: Series) {
    this.rows += series.values.length
    // Two statements may answer with series of one name.
    const key = JSON.stringify([series.statement, series.name, series.tags, series.columns])
    const last = this.series.at(-1)
    if (last && key === this.lastKey) for (const row of series.values) last.values.push(row)
    else this.series.push(series)
    this.lastKey = key
  }
}

/** Parses JSON, with bigints for the integers beyond 2^53, which would lose digits as numbers. */
export function parseExact(json: string) {
  if (!/[[,:]-?\d{16,}[,\]}]/.test(json)) return JSON.parse(json)
  // An empty key marks them, because no tag with a value has an empty name.
  const marked = json.replace(/"(?:[^"\\]|\\.)*"|-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?/g, token =>
    /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `{"":"${token}"}` : token)
  return JSON.parse(marked, (_, value) => (value?.[''] ? BigInt(value['']) : value))
}

/** What the server's parser found in a query. The fields are documented in `src/http/console/parse.rs`. */
export type Parsed = {
  effect: 'read' | 'change' | 'destructive'; hasSecret: boolean; source: string | null; from: number | null; to: number | null
}

/** Has the server parse a query without executing it. An invalid query rejects with its parse error. */
export const parseQuery = (q: string, params: object, signal: AbortSignal) =>
  tell<Parsed>('parse', { method: 'POST', body: parametersOf(q, { params }), signal })

/** One column of an answer. */
export async function column(q: string, db?: string, at = 0): Promise<string[]> {
  const answer = await query(q, { db })
  return answer.series.flatMap(series => series.values.map(row => String(row[at])))
}

/** The rows of an answer as objects, with the name of their series and the number of their statement. */
export const records = (answer: Answer): Record<string, any>[] =>
  answer.series.flatMap(({ name: series, statement, tags, columns, values }) =>
    values.map(row => ({ series, statement, ...tags, ...Object.fromEntries(columns.map((column, at) => [column, row[at]])) })))

export const ident = (name: string) => '"' + name.replace(/\\/g, '\\\\').replace(/"/g, '\\"').replace(/\n/g, '\\n') + '"'
export const text = (value: string) => "'" + value.replace(/\\/g, '\\\\').replace(/'/g, "\\'").replace(/\n/g, '\\n') + "'"
/** A pattern that finds a text, whatever its letters' case. */
export const pattern = (part: string) => `/(?i)${part.replace(/[^\w\s-]/g, '.')}/`
