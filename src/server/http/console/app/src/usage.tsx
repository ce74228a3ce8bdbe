// Runs the SHOW … USAGE statements. They are never polled: sizes take a pass over the index of every series,
// and a poll would count as the user's own queries.
import { useEffect, useRef, useState } from 'preact/hooks'
import type { Row } from './admin'
import { query, records } from './api'
import { countOf, formatBytes } from './format'

type Outcome = { rows: Row[] | null; warnings: string[]; error: string; isLoading: boolean }
export type Report = Outcome & { load(): void }

const NOT_LOADED: Outcome = { rows: null, warnings: [], error: '', isLoading: false }

/** Runs a statement whenever `load` is called. Leaving the page, or changing the statement, cancels it. */
export function useReport(q: string, db?: string): Report {
  const [outcome, setOutcome] = useState({ ...NOT_LOADED, q })
  const running = useRef<AbortController | null>(null)
  useEffect(() => () => running.current?.abort(), [q])
  function load() {
    running.current?.abort()
    const { signal } = (running.current = new AbortController())
    const show = (change: Partial<Outcome>) =>
      running.current?.signal === signal && setOutcome({ ...NOT_LOADED, ...change, q })
    show({ rows: outcome.q === q ? outcome.rows : null, isLoading: true })
    query(q, { db, signal, isReadOnly: true }).then(
      result => show({ rows: records(result), warnings: result.warnings }),
      error => show({ error: signal.aborted ? '' : error.message }),
    )
  }
  return { ...(outcome.q === q ? outcome : NOT_LOADED), load }
}

export const Notices = ({ report }: { report: Report }) => (
  <>
    {report.error && (
      <p class="error" role="alert">
        {report.error}
      </p>
    )}
    {report.warnings.map(text => (
      <p class="notice">{text}</p>
    ))}
  </>
)

/** Formats the size of a database or measurement. Points that are not yet in files have none. */
export const formatSize = ({ bytes, cached_points: cached }: Row) =>
  !bytes && cached ? `${countOf(cached, 'point')} cached` : formatBytes(bytes)
