// The HTTP client: sends requests to the server and parses query responses into series.
import { signal } from '@preact/signals'

/** A value in a result row. Integers beyond 2^53 are bigints, so that they keep every digit. */
export type Value = number | bigint | string | boolean | null
export type Series = {
  /** The index of the statement that returned this series. */
  statement?: number
  name: string
  tags?: Record<string, string>
  columns: string[]
  values: Value[][]
}
export type QueryResult = {
  series: Series[]
  rows: number
  /** The time from sending the request to the end of the response. */
  ms: number
  bytes: number
  /** Whether loading stopped at `ROWS_MAX` rows. */
  isTruncated: boolean
  warnings: string[]
  /** Likely mistakes in the query, if `wantsAdvice` was set. */
  advice: string[]
}
export class ApiError extends Error {
  constructor(
    text: string,
    public status: number,
  ) {
    super(text)
  }
}

/**
 * The value of the `Authorization` header. It is kept in session storage instead of a cookie, because the
 * browser would also attach a cookie to requests from other pages.
 */
export const authHeader = signal<string | null>(sessionStorage.getItem('tidemark-login'))
export const needsLogin = signal(false)
/** Whether the server is unreachable. */
export const isOffline = signal(false)

/** The maximum number of rows loaded from one result. The CSV download has no limit. */
export const ROWS_MAX = 200_000
/**
 * The maximum number of concurrent queries. Browsers open at most six connections per server, and "Kill
 * query" needs a free connection.
 */
const QUERIES_MAX = 2
const RECONNECT_INTERVAL_MS = 2000

export function basicAuth(user: string, password: string) {
  const utf8 = new TextEncoder().encode(`${user}:${password}`)
  return 'Basic ' + btoa(String.fromCharCode(...utf8))
}

/** Sends a request. `path` is relative to the server's root, which may be behind a proxy's path prefix. */
export async function send(path: string, init: RequestInit = {}): Promise<Response> {
  const headers = new Headers(init.headers)
  headers.set('X-Tidemark-Console', '1')
  if (authHeader.value) headers.set('Authorization', authHeader.value)
  try {
    // Omit the browser's own credentials, because otherwise a 401 would open the browser's login dialog.
    const response = await fetch('../' + path, { ...init, headers, credentials: 'omit' })
    isOffline.value = false
    if (response.status === 401) needsLogin.value = true
    return response
  } catch (error) {
    if (init.signal?.aborted) throw error
    if (!isOffline.value) pollUntilOnline()
    throw new ApiError('Cannot reach the server.', 0)
  }
}

function pollUntilOnline() {
  isOffline.value = true
  const timer = setInterval(async () => {
    const isOnline = await fetch('../ping', { credentials: 'omit' }).then(
      () => true,
      () => false,
    )
    if (isOnline) isOffline.value = false
    if (!isOffline.value) clearInterval(timer)
  }, RECONNECT_INTERVAL_MS)
}

/** Fetches JSON from an endpoint under `/ui/api/`. Throws `ApiError` if the request fails. */
export async function fetchJson<T>(endpoint: string, init?: RequestInit): Promise<T> {
  const response = await send('ui/api/' + endpoint, init)
  if (!response.ok) throw await responseError(response)
  return response.json()
}

export async function responseError(response: Response): Promise<ApiError> {
  const text = await response.text()
  try {
    return new ApiError(JSON.parse(text).error ?? text, response.status)
  } catch {
    return new ApiError(text.trim() || `Request failed with HTTP status ${response.status}.`, response.status)
  }
}

let running = 0
const waiting: (() => void)[] = []

/** Waits until fewer than `QUERIES_MAX` queries are running, and counts the caller as running. */
async function acquireSlot() {
  if (running < QUERIES_MAX) running++
  else await new Promise<void>(resolve => waiting.push(resolve))
}

function releaseSlot() {
  const next = waiting.shift()
  if (next) next()
  else running--
}

export type QueryOptions = {
  db?: string
  /** The retention policy for measurements that do not specify one. */
  rp?: string
  /** Bound to `$name` in the query. */
  params?: object
  signal?: AbortSignal
  /** Makes the server reject statements that modify anything. */
  isReadOnly?: boolean
  /** The format of times. The default, epoch milliseconds, is the only one that loses precision. */
  times?: 'ms' | 'ns' | 'rfc3339'
  /** Asks for hints about likely mistakes in the query. */
  wantsAdvice?: boolean
  /** Bypasses the `QUERIES_MAX` limit. */
  skipsQueue?: boolean
  /** Called with the number of rows received so far. */
  onRows?(rows: number): void
}

export function queryBody(q: string, options: QueryOptions) {
  const body = new URLSearchParams({ q })
  if (options.db) body.set('db', options.db)
  if (options.rp) body.set('rp', options.rp)
  if (options.params) body.set('params', JSON.stringify(options.params))
  if (options.isReadOnly) body.set('readonly', 'true')
  return body
}

/** Runs a query and streams its result. At `ROWS_MAX` rows it aborts the request, which cancels the query. */
export async function query(q: string, options: QueryOptions = {}): Promise<QueryResult> {
  if (!options.skipsQueue) await acquireSlot()
  try {
    options.signal?.throwIfAborted()
    const body = queryBody(q, options)
    body.set('chunked', 'true')
    if (options.wantsAdvice) body.set('advice', 'true')
    if (options.times !== 'rfc3339') body.set('epoch', options.times ?? 'ms')
    const startTime = performance.now()
    const controller = new AbortController()
    options.signal?.addEventListener('abort', () => controller.abort())
    const response = await send('query', { method: 'POST', body, signal: controller.signal })
    const result = new ResultBuilder(response.status)
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader()
    let rest = ''
    for (;;) {
      const { done, value } = await reader.read()
      if (done) break
      result.bytes += value.length
      const lines = (rest + value).split('\n')
      rest = lines.pop()!
      lines.forEach(line => result.addChunk(line))
      options.onRows?.(result.rows)
      if (result.rows >= ROWS_MAX) {
        result.isTruncated = true
        controller.abort()
        break
      }
    }
    if (!result.isTruncated) result.addChunk(rest)
    result.ms = performance.now() - startTime
    return result
  } finally {
    if (!options.skipsQueue) releaseSlot()
  }
}

/** Merges the chunks of a chunked response into one result. */
export class ResultBuilder implements QueryResult {
  series: Series[] = []
  rows = 0
  ms = 0
  bytes = 0
  isTruncated = false
  warnings: string[] = []
  advice: string[] = []
  private lastSeriesKey = ''

  constructor(private status = 200) {}

  addChunk(line: string) {
    if (!line.trim()) return
    const part = parseExact(line)
    if (part.error) throw new ApiError(part.error, this.status)
    for (const result of part.results ?? []) {
      if (result.error) throw new ApiError(result.error, this.status)
      for (const { level, text } of result.messages ?? [])
        (level === 'advice' ? this.advice : this.warnings).push(text)
      for (const series of result.series ?? [])
        this.add({ ...series, statement: result.statement_id, values: series.values ?? [] })
    }
  }

  private add(series: Series) {
    this.rows += series.values.length
    // Two statements may return series with the same name.
    const key = JSON.stringify([series.statement, series.name, series.tags, series.columns])
    const last = this.series.at(-1)
    if (last && key === this.lastSeriesKey) for (const row of series.values) last.values.push(row)
    else this.series.push(series)
    this.lastSeriesKey = key
  }
}

/** Parses JSON, with bigints for the integers beyond 2^53, which would lose digits as numbers. */
export function parseExact(json: string) {
  if (!/[[,:]-?\d{16,}[,\]}]/.test(json)) return JSON.parse(json)
  // Wrap large integers in an object with an empty key. Tag keys are never empty, so this is unambiguous.
  const marked = json.replace(/"(?:[^"\\]|\\.)*"|-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?/g, token =>
    /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `{"":"${token}"}` : token,
  )
  return JSON.parse(marked, (_, value) => (value?.[''] ? BigInt(value['']) : value))
}

export type PointQuery = { db: string | null; rp: string | null; measurement: string; text: string }

/** The server's analysis of a query. The fields are documented in `src/server/http/console/parse.rs`. */
export type Parsed = {
  effect: 'read' | 'change' | 'destructive'
  hasSecret: boolean
  source: string | null
  from: number | null
  to: number | null
  timeZone: string | null
  windows: 'fixed' | 'calendar' | null
  dateParts: string[]
  deletion: PointQuery | { refusal: string }
}

/** Parses a query on the server without executing it. Throws the parse error if the query is invalid. */
export async function parseQuery(q: string, params: object, signal?: AbortSignal): Promise<Parsed> {
  const parsed = await fetchJson<Parsed>('parse', { method: 'POST', body: queryBody(q, { params }), signal })
  // During an upgrade, a load balancer may send the request to an older node.
  return parsed.deletion ? parsed : { ...parsed, dateParts: [], deletion: { refusal: 'upgrade all nodes' } }
}

/** Runs a query and returns one column as strings. */
export async function queryColumn(q: string, db?: string, columnIndex = 0): Promise<string[]> {
  const result = await query(q, { db })
  return result.series.flatMap(series => series.values.map(row => String(row[columnIndex])))
}

/** Returns the rows of a result as objects that include the series name, tags and statement ID. */
export const records = (result: QueryResult): Record<string, any>[] =>
  result.series.flatMap(({ name: series, statement, tags, columns, values }) =>
    values.map(row => ({
      series,
      statement,
      ...tags,
      ...Object.fromEntries(columns.map((column, at) => [column, row[at]])),
    })),
  )

/** Quotes an InfluxQL identifier. */
export const quoteIdent = (name: string) =>
  '"' + name.replace(/\\/g, '\\\\').replace(/"/g, '\\"').replace(/\n/g, '\\n') + '"'
/** Quotes an InfluxQL string literal. */
export const quoteString = (value: string) =>
  "'" + value.replace(/\\/g, '\\\\').replace(/'/g, "\\'").replace(/\n/g, '\\n') + "'"
/**
 * Returns a case-insensitive InfluxQL regex that matches names containing `part`. Punctuation in `part` is
 * replaced with `.` instead of being escaped.
 */
export const containsRegex = (part: string) => `/(?i)${part.replace(/[^\w\s-]/g, '.')}/`
