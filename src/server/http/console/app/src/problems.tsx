// The server's list of problems. The console derives no verdict of its own.
import { useRef, useState } from 'preact/hooks'
import { fetchJson } from './api'
import { formatTimestamp } from './format'
import { usePolling } from './repeat'

const POLL_INTERVAL_MS = 2000

type Range = { database: string; retention_policy: string; start: number; end: number }
export type Problem = {
  kind: string
  severity: 'critical' | 'warning'
  nodes: string[]
  ranges: Range[]
  omitted_ranges: number
  cause: string
  next_step: string
}

/** Polls the list. It is undefined until the server responds, and after an error. */
export function useProblems(): Problem[] | undefined {
  const [problems, setProblems] = useState<Problem[]>()
  // A request can outlast the interval while a node hangs.
  const isLoading = useRef(false)
  usePolling(POLL_INTERVAL_MS, async () => {
    if (isLoading.current) return
    isLoading.current = true
    setProblems(await fetchJson<Problem[]>('problems').catch(() => undefined))
    isLoading.current = false
  })
  return problems
}

export function Verdict({ problems }: { problems?: Problem[] }) {
  if (!problems) return null
  const isCritical = problems.some(problem => problem.severity === 'critical')
  const [style, text] = isCritical
    ? ['bad', 'Critical']
    : problems.length
      ? ['warning', 'Degraded']
      : ['', 'Healthy']
  return (
    <span class={`pill ${style}`} role="status">
      {text}
    </span>
  )
}

const time = (ns: number) => formatTimestamp(Math.round(ns / 1e6))

export function ProblemList({ problems }: { problems?: Problem[] }) {
  if (!problems?.length) return null
  return (
    <section class="problems" role="alert">
      <h2>{problems.length === 1 ? 'Problem' : 'Problems'}</h2>
      {problems.map(({ kind, severity, nodes, ranges, omitted_ranges, cause, next_step }) => (
        <article class={severity === 'critical' ? 'error' : 'notice'} aria-label={kind}>
          <b>{cause}</b>
          <dl>
            <dt>Kind</dt>
            <dd>
              <code>{kind}</code> ({severity})
            </dd>
            {nodes.length > 0 && (
              <>
                <dt>Nodes</dt>
                <dd>{nodes.join(', ')}</dd>
              </>
            )}
            {ranges.length > 0 && (
              <>
                <dt>Data</dt>
                <dd>
                  {ranges.map(({ database, retention_policy, start, end }) => (
                    <div>
                      {database}.{retention_policy} from {time(start)} to {time(end)}
                    </div>
                  ))}
                  {omitted_ranges > 0 && `and ${omitted_ranges} more`}
                </dd>
              </>
            )}
            <dt>Next step</dt>
            <dd>{next_step}</dd>
          </dl>
        </article>
      ))}
    </section>
  )
}
