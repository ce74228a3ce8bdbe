// The Explore page: a query editor and its result. The URL is the source of truth for the query and time
// range.
import { useEffect, useRef, useState } from 'preact/hooks'
import { navigate, link, route } from '../address'
import { type QueryResult, type Parsed, quoteIdent, parseQuery, query } from '../api'
import { DatabasePicker, TimeRangePicker, selectedDatabase, refreshMs } from '../controls'
import { askConfirmation } from '../dialog'
import { Editor } from '../editor'
import { countOf } from '../format'
import { queryHistory, addToHistory } from '../history'
import { Menu } from '../menu'
import { OtherPolicies } from '../policy-choice'
import { Preview } from '../preview'
import { chartQuery, clearSchemaCache } from '../schema'
import { copyToClipboard, loadDatabases } from '../session'
import { resolveTime, stepFor } from '../time-range'
import { Tree, useSchema } from '../tree'
import { type Expanded, expand, hasSecretInComment, parametersFor } from '../variables'
import { Results } from './results'

const PREVIEWS_MAX = 6
/** The maximum number of points per chart series. */
const POINTS_MAX = 400
/** The minimum horizontal space per point, which limits the points in a narrow chart. */
const POINT_PX = 3
/**
 * Matches statements that delete points from all retention policies, whichever one is selected. It only adds
 * a warning to the confirmation dialog.
 */
const DELETES_POINTS = /\b(?:delete|drop\s+(?:series|measurement))\b/i

/** A query result and the parameters that produced it. */
export type QueryRun = {
  result: QueryResult
  q: string
  /** The query after Grafana's variables were replaced. */
  expanded: Expanded
  parsed: Parsed
  db: string
  rp: string
  params: object
  /** The time picker's range, in Unix milliseconds. */
  from: number
  to: number
  /** The `GROUP BY time()` interval that was bound to `$step`, in seconds. */
  step: number
  /** When the query was sent, in Unix milliseconds. */
  at: number
}

/**
 * The reason a query is sent. Only `run`, an explicit user action, may execute statements that modify data.
 */
type Trigger = 'run' | 'url' | 'refresh'

export function Explore() {
  const { q, rp, from, to } = route.value
  const db = selectedDatabase()
  const [search, setSearch] = useState('')
  const [loadedSchema, schemaStatus, reloadSchema] = useSchema(db, rp, search)
  const [text, setText] = useState(q)
  const [editorContent, setEditorContent] = useState({ text: q })
  const [lastRun, setLastRun] = useState<QueryRun | null>(null)
  const [failure, setFailure] = useState<{ q: string; message: string } | null>(null)
  /** A modifying statement that came from the URL and waits for the user to click Run. */
  const [blockedQuery, setBlockedQuery] = useState('')
  const [loadedRows, setLoadedRows] = useState<number | null>(null)
  const [plan, setPlan] = useState('')
  const [isTreeOpen, setTreeOpen] = useState(false)
  const container = useRef<HTMLDivElement>(null)
  /** The controller of the request in flight, if any. */
  const inFlight = useRef<AbortController | undefined>(undefined)
  /** The query that the user submitted and that has not run yet. It distinguishes Run from opening a link. */
  const submittedQuery = useRef<string | null>(null)
  /** The query that was in the URL when it last changed. */
  const lastUrlQuery = useRef(q)
  /** The history entry shown in the editor, or -1 if the user is not browsing the history. */
  const historyIndex = useRef(-1)
  const error = failure?.message ?? ''

  const setEditorText = (q: string) => {
    setText(q)
    setEditorContent({ text: q })
  }

  const range = () => {
    const now = Date.now()
    const [start, end] = [resolveTime(from, now), resolveTime(to, now)]
    const step = stepFor(
      end - start,
      Math.min(POINTS_MAX, (container.current?.clientWidth ?? 900) / POINT_PX),
    )
    return { start, end, step, now, params: parametersFor(start, end, step) }
  }

  const fail = (q: string, error: unknown) =>
    setFailure({ q, message: expand(q).mapErrorPosition((error as Error).message) })

  /** Cancels the request in flight, runs `work`, and shows any error. A refresh shows no progress. */
  async function request<T>(
    q: string,
    trigger: Trigger,
    work: (signal: AbortSignal) => Promise<T>,
  ): Promise<T | undefined> {
    inFlight.current?.abort()
    const controller = (inFlight.current = new AbortController())
    if (trigger !== 'refresh') setLoadedRows(0)
    try {
      return await work(controller.signal)
    } catch (error) {
      if (!controller.signal.aborted) fail(q, error)
    } finally {
      if (inFlight.current === controller) {
        inFlight.current = undefined
        setLoadedRows(null)
      }
    }
  }

  const execute = (q: string, trigger: Trigger) =>
    request(q, trigger, async signal => {
      if (trigger !== 'refresh') setPlan('')
      const { start, end, step, now, params } = range()
      const expanded = expand(q)
      const parsed = q.trim() ? await parseQuery(expanded.text, params, signal) : null
      const isBlocked = parsed?.effect !== 'read' && trigger !== 'run'
      // If the URL holds a modifying statement that failed, the previous result is still on the page and
      // keeps refreshing. Skip the refresh, so that it does not clear the statement's error.
      if (isBlocked && trigger === 'refresh') return
      setBlockedQuery(isBlocked ? q : '')
      if (!parsed || isBlocked) {
        setLastRun(null)
        return setFailure(null)
      }
      const result = await query(expanded.text, {
        db,
        rp,
        params,
        signal,
        isReadOnly: parsed.effect === 'read',
        wantsAdvice: true,
        times: parsed.windows ? 'ms' : 'rfc3339',
        onRows: trigger === 'refresh' ? undefined : setLoadedRows,
      })
      setLastRun({ result, q, expanded, parsed, db, rp, params, from: start, to: end, step, at: now })
      // If the error belongs to a different query, which the user is still editing, a refresh leaves it
      // visible.
      setFailure(old => (trigger === 'refresh' && old?.q !== q ? old : null))
      if (parsed.effect !== 'read') {
        clearSchemaCache()
        await loadDatabases()
      }
    })

  async function run(q = text) {
    // Keep a query that does not parse out of the URL and the history, because it may contain a password.
    const parsed = await request(q, 'run', signal => parseQuery(expand(q).text, range().params, signal))
    if (!parsed) return
    const title =
      'Run destructive statement?' +
      (DELETES_POINTS.test(q) ? ` It deletes points from every retention policy of ${db}.` : '')
    if (parsed.effect === 'destructive' && !(await askConfirmation(title, q, { isDestructive: true }))) return
    const hasSecret = parsed.hasSecret || hasSecretInComment(q)
    if (q.trim() && !hasSecret) addToHistory({ q, db, rp })
    historyIndex.current = -1
    if (q === route.value.q || hasSecret) return execute(q, 'run')
    submittedQuery.current = q
    navigate({ q, db, rp })
  }

  useEffect(() => {
    const isSubmitted = submittedQuery.current === q
    submittedQuery.current = null
    // Keep the editor's draft if only the range or policy changed, or if the user typed after clicking Run.
    if (!isSubmitted && q !== lastUrlQuery.current) setEditorText(q)
    lastUrlQuery.current = q
    execute(q, isSubmitted ? 'run' : 'url')
  }, [q, from, to, db, rp])
  useEffect(() => () => inFlight.current?.abort(), [])

  const interval = lastRun?.parsed.effect === 'read' ? refreshMs() : undefined
  // A query with a password in a comment is not in the URL, so refresh it from the last run.
  const refreshQuery = lastRun && hasSecretInComment(lastRun.q) ? lastRun.q : q
  // A delete may end after the user has moved on to another query.
  const latestRefresh = useRef(() => {})
  latestRefresh.current = () => void (inFlight.current || execute(refreshQuery, 'refresh'))
  useEffect(() => {
    if (!interval) return
    // A refresh is skipped while a request is in flight, so slow queries do not pile up.
    const timer = setInterval(
      () =>
        document.hidden ||
        inFlight.current ||
        submittedQuery.current !== null ||
        execute(refreshQuery, 'refresh'),
      interval,
    )
    return () => clearInterval(timer)
  }, [interval, refreshQuery, from, to, db, rp])

  const loadAndRun = (q: string) => {
    setEditorText(q)
    setTreeOpen(false)
    run(q)
  }
  const plotField = (measurement: string, field: string) =>
    loadAndRun(chartQuery(measurement, field, loadedSchema.measurements[measurement]?.fields[field]))
  const toggleGroupBy = (measurement: string, tag: string) => {
    const by = ', ' + quoteIdent(tag)
    if (!text.includes('time($step)') || !text.includes(quoteIdent(measurement))) {
      const [field, type] = Object.entries(loadedSchema.measurements[measurement].fields)[0]
      return loadAndRun(chartQuery(measurement, field, type, [tag]))
    }
    loadAndRun(text.includes(by) ? text.replace(by, '') : text.replace('time($step)', 'time($step)' + by))
  }
  const stepHistory = (by: 1 | -1) => {
    historyIndex.current = Math.max(-1, Math.min(queryHistory.value.length - 1, historyIndex.current + by))
    setEditorText(historyIndex.current < 0 ? q : queryHistory.value[historyIndex.current].q)
  }

  async function explain() {
    try {
      const result = await query('EXPLAIN ANALYZE ' + expand(text).text, {
        db,
        rp,
        params: range().params,
        isReadOnly: true,
      })
      setPlan(result.series.flatMap(series => series.values.map(row => row[0])).join('\n'))
    } catch (error) {
      setFailure({ q: text, message: (error as Error).message })
    }
  }

  const absoluteLink = () => {
    const { start, end } = range()
    return (
      location.href.split('#')[0] + link({ from: String(Math.round(start)), to: String(Math.round(end)) })
    )
  }

  const awaitsRun = Boolean(q) && text === q && blockedQuery === q && loadedRows === null && !error
  const isBlank = !lastRun && !error && !q && loadedRows === null
  const names = Object.keys(loadedSchema.measurements)
  return (
    <div class="explore">
      <Tree
        schema={loadedSchema}
        status={schemaStatus}
        search={search}
        q={text}
        isOpen={isTreeOpen}
        onRetry={reloadSchema}
        onSearch={setSearch}
        onField={plotField}
        onTag={toggleGroupBy}
      />
      <div class="work" ref={container}>
        <h1 class="hidden-text">Explore</h1>
        <div class="bar">
          <button
            class="ghost small-only"
            onClick={() => setTreeOpen(!isTreeOpen)}
            aria-expanded={isTreeOpen}
          >
            Fields
          </button>
          <DatabasePicker />
          <TimeRangePicker />
          <span class="space" />
          <Menu label="Share" class="wide-only">
            {close => (
              <>
                <button
                  class="pick"
                  onClick={() => {
                    copyToClipboard(location.href, 'Link')
                    close()
                  }}
                >
                  Copy link
                </button>
                <button
                  class="pick"
                  onClick={() => {
                    copyToClipboard(absoluteLink(), 'Link')
                    close()
                  }}
                >
                  Copy link with absolute time range
                </button>
              </>
            )}
          </Menu>
          <button class="ghost wide-only" onClick={explain} disabled={!text.trim()}>
            Explain
          </button>
          {loadedRows === null ? (
            <button class="main" onClick={() => run()}>
              Run <kbd>Ctrl ↵</kbd>
            </button>
          ) : (
            <button
              class="main stop"
              onClick={() => {
                inFlight.current?.abort()
                setLoadedRows(null)
              }}
            >
              Stop
            </button>
          )}
        </div>
        <Editor
          content={editorContent}
          schema={loadedSchema}
          db={db}
          error={error}
          onChange={setText}
          onRun={run}
          onHistoryStep={stepHistory}
        />
        {awaitsRun && (
          <p class="notice">This statement came from a link and makes changes. Review it, then click Run.</p>
        )}
        {error && (
          <p class="error" role="alert">
            {error}
          </p>
        )}
        {plan && (
          <pre class="plan" tabIndex={0}>
            {plan}
          </pre>
        )}
        {loadedRows !== null && loadedRows > 0 && (
          <p class="dim" role="status">
            {countOf(loadedRows, 'row')} loaded
          </p>
        )}
        {lastRun && (
          <Results
            key={JSON.stringify([lastRun.q, lastRun.db, lastRun.rp])}
            run={lastRun}
            isStale={Boolean(error)}
            onDeleted={() => latestRefresh.current()}
          />
        )}
        {isBlank && schemaStatus === 'loaded' && !search && !names.length && <OtherPolicies db={db} rp={rp} />}
        {isBlank &&
          names
            .slice(0, PREVIEWS_MAX)
            .map(name => (
              <Preview
                key={JSON.stringify([db, rp, name, from, to])}
                db={db}
                rp={rp}
                measurement={name}
                params={() => range().params}
                onSelect={field => plotField(name, field)}
              />
            ))}
      </div>
    </div>
  )
}
