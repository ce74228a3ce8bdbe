// The Health page: problems first, then node status, metrics and recent warnings.
import { useRef, useState } from 'preact/hooks'
import { navigate, route } from '../address'
import { fetchJson } from '../api'
import { formatBytes, formatTimeOfDay, formatCount, formatNumber, formatDuration } from '../format'
import { type NodeResponse, fromAllNodes } from '../nodes'
import { OpenQuery } from '../open-query'
import { type Problem, ProblemList, Verdict, useProblems } from '../problems'
import { usePolling } from '../repeat'
import { session } from '../session'
import { Sparkline } from '../spark'

const POLL_INTERVAL_MS = 2000
const WARNINGS_POLL_INTERVAL_MS = 10_000
const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/** The minimum span of samples needed to forecast when the disk will be full. */
const FORECAST_AFTER_MS = 10 * 60_000

/** A Unix time in milliseconds, and a value for each of `Health.columns`. The last is free disk bytes. */
type Sample = [number, number[]]
type Health = {
  version: string
  cores: number
  /** The current value of each metric, by name. */
  now: Record<string, number>
  columns: string[]
  /** The stored samples since the requested time. */
  samples: Sample[]
  /** A sample taken for this request. */
  sample: Sample
}
export type Node = NodeResponse<Health>

/** Derives one value from each pair of consecutive metric samples. */
export class MetricHistory {
  constructor(
    private columns: string[],
    private samples: Sample[],
  ) {}

  private columnIndex = (name: string) => this.columns.indexOf(name)

  /** Returns the time of each value that `rate` and `meanLatency` return. */
  times = () => this.pairs((_, [now]) => now)

  /** Returns the combined per-second rate of the named counters. */
  rate(...names: string[]): number[] {
    const indexes = names.map(this.columnIndex)
    return this.pairs(
      ([before, from], [now, to]) =>
        indexes.reduce((sum, at) => sum + Math.max(0, to[at] - from[at]), 0) /
        Math.max(1, (now - before) / 1000),
    )
  }

  /** Returns the mean latency in milliseconds, given a nanosecond counter and a call counter. */
  meanLatency(ns: string, calls: string): number[] {
    const [time, count] = [this.columnIndex(ns), this.columnIndex(calls)]
    return this.pairs(([, from], [, to]) =>
      to[count] > from[count] ? (to[time] - from[time]) / (to[count] - from[count]) / 1e6 : 0,
    )
  }

  /**
   * Extrapolates the milliseconds until a gauge reaches 0. Returns `null` if it is not falling or there is
   * too little data.
   */
  timeUntilZero(name: string): number | null {
    const [first, last] = [this.samples[0], this.samples.at(-1)]
    if (!first || !last || last[0] - first[0] < FORECAST_AFTER_MS) return null
    const at = this.columnIndex(name)
    const decrease = first[1][at] - last[1][at]
    return decrease > 0 ? (last[1][at] / decrease) * (last[0] - first[0]) : null
  }

  private pairs(value: (before: Sample, now: Sample) => number) {
    return this.samples.slice(1).map((now, at) => value(this.samples[at], now))
  }
}

/** Polls all nodes for new samples and retains one hour of them per node. */
function useNodes(): { nodes: Node[]; historyOf: (node: Node) => MetricHistory; error: string } {
  const samplesByNode = useRef(new Map<number, Sample[]>())
  const [nodes, setNodes] = useState<Node[]>([])
  const [error, setError] = useState('')
  usePolling(POLL_INTERVAL_MS, async () => {
    try {
      const times = [...samplesByNode.current.values()].map(samples => samples.at(-1)?.[0] ?? 0)
      const responses = await fetchJson<Node[]>('health?since=' + (times.length ? Math.min(...times) : 0))
      for (const { id, report: health } of responses) {
        if (!health) continue
        const before = samplesByNode.current.get(id) ?? []
        const last = before.at(-1)?.[0] ?? 0
        const oldest = Date.now() - HOUR_MS
        samplesByNode.current.set(
          id,
          [...before, ...health.samples.filter(([time]) => time > last)].filter(([time]) => time > oldest),
        )
      }
      setNodes(responses)
      setError('')
    } catch (error) {
      setError((error as Error).message)
    }
  })
  const historyOf = (node: Node) =>
    new MetricHistory(node.report!.columns, [
      ...(samplesByNode.current.get(node.id) ?? []),
      node.report!.sample,
    ])
  return { nodes, historyOf, error }
}

/** Returns the problems that affect a node, the most severe first. */
const problemsOf = (node: Node, problems: Problem[] = []) =>
  problems.filter(it => it.nodes.includes(node.name))

/** Sorts unreachable nodes first, then those with the most problems, and then by least free disk space. */
function sortByHealth(nodes: Node[], problems?: Problem[]): Node[] {
  const count = (node: Node) => problemsOf(node, problems).length
  const freeBytes = ({ report }: Node) => report?.sample[1].at(-1) ?? 0
  return [...nodes].sort(
    (a, b) =>
      Number(!b.report) - Number(!a.report) || count(b) - count(a) || freeBytes(a) - freeBytes(b),
  )
}

export function HealthPage() {
  const { nodes, historyOf, error } = useNodes()
  const problems = useProblems()
  const selectedNode =
    nodes.find(node => String(node.id) === route.value.node) ??
    (nodes.length === 1 ? nodes[0] : nodes.find(node => node.this))
  return (
    <div class="page">
      <header>
        <h1>Health</h1>
        <Verdict problems={problems} />
      </header>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      <ProblemList problems={problems} />
      {nodes.length > 1 && (
        <Nodes nodes={nodes} problems={problems} historyOf={historyOf} selected={selectedNode?.id} />
      )}
      {selectedNode?.report && <NodeHealth node={selectedNode} history={historyOf(selectedNode)} />}
      {session.value?.admin && <Warnings isCluster={nodes.length > 1} />}
    </div>
  )
}

function describeState(node: Node, problems?: Problem[]): string {
  if (!node.report) return 'unreachable'
  const kinds = new Set(problemsOf(node, problems).map(problem => problem.kind))
  return [...kinds].join(', ') || (node.state === 'late' ? 'slow' : 'up')
}

function Nodes({
  nodes,
  problems,
  historyOf,
  selected,
}: {
  nodes: Node[]
  problems?: Problem[]
  historyOf(node: Node): MetricHistory
  selected?: number
}) {
  return (
    <section>
      <h2>
        Nodes <small>Least healthy first. Select a node for details.</small>
      </h2>
      <div class="wide">
        <table>
          <thead>
            <tr>
              <th>Node</th>
              <th>State</th>
              <th>Version</th>
              <th class="n">Points/s</th>
              <th class="n">CPU</th>
              <th class="n">Disk free</th>
              <th class="n">Hinted handoff</th>
            </tr>
          </thead>
          <tbody>
            {sortByHealth(nodes, problems).map(node => {
              const { report } = node
              const history = report && historyOf(node)
              return (
                <tr key={node.id} class={node.id === selected ? 'selected' : ''}>
                  <td>
                    <button
                      class="link"
                      aria-pressed={node.id === selected}
                      disabled={!report}
                      onClick={() => navigate({ node: String(node.id) })}
                    >
                      {node.name}
                    </button>
                  </td>
                  <td>{describeState(node, problems)}</td>
                  <td>{report?.version ?? '–'}</td>
                  <td class="n">
                    {history ? formatNumber(history.rate('tidemark_store_points_total').at(-1)) : '–'}
                  </td>
                  <td class="n">
                    {history ? `${formatNumber(history.rate('process_cpu_ms').at(-1)! / 10)} %` : '–'}
                  </td>
                  <td class="n">{report ? formatBytes(report.sample[1].at(-1)) : '–'}</td>
                  <td class="n">{report ? formatBytes(report.now.tidemark_hint_bytes) : '–'}</td>
                </tr>
              )
            })}
          </tbody>
        </table>
      </div>
    </section>
  )
}

/** The label, metric name prefix and description of each memory pool. */
const POOLS: [string, string, string][] = [
  ['Write', 'write_pool', 'WAL and cache. When full, writes wait, then get 503.'],
  ['Index', 'index_pool', 'Grows with series cardinality'],
  ['Queries', 'query_pool', 'A single query can use up to 7/8'],
  ['Block cache', 'block_cache', 'Blocks read from TSM files. Normally full.'],
  ['Compactions', 'compaction_pool', 'Buffers for running compactions'],
  ['Request buffers', 'body_pool', 'Incoming request bodies'],
]

function NodeHealth({ node, history }: { node: Node; history: MetricHistory }) {
  const { now } = node.report!
  const metric = (name: string) => now[`tidemark_${name}`] ?? 0
  const freeBytes = node.report!.sample[1].at(-1)!
  // What a scrub finds is in both counters.
  const corruptions = Math.max(metric('scrub_damaged_total'), metric('shard_corruptions_total'))
  const times = history.times()
  const msUntilFull = history.timeUntilZero('disk_free_bytes')
  const forecast =
    msUntilFull === null
      ? ''
      : msUntilFull > 365 * DAY_MS
        ? ', enough for more than a year'
        : `, full in about ${formatDuration(msUntilFull)}`
  return (
    <>
      <div class="cards">
        <MetricCard
          title="Write rate"
          unit="points/s"
          times={times}
          values={history.rate('tidemark_store_points_total')}
          metric="tidemark_store_points_total"
        />
        <MetricCard
          title="Write latency"
          unit="ms"
          times={times}
          values={history.meanLatency('tidemark_write_requests_ns_total', 'tidemark_write_requests_total')}
          color="var(--second)"
          metric="tidemark_write_requests_seconds_total"
        />
        <MetricCard
          title="Query rate"
          unit="queries/s"
          times={times}
          values={history.rate('tidemark_queries_finished_total')}
          color="var(--third)"
          metric="tidemark_queries_finished_total"
        />
        <MetricCard
          title="Query latency"
          unit="ms"
          times={times}
          values={history.meanLatency('tidemark_query_duration_ns_total', 'tidemark_queries_finished_total')}
          color="var(--fourth)"
          metric="tidemark_query_duration_seconds_total"
        />
        <MetricCard
          title="Error rate"
          unit="requests/s"
          times={times}
          values={history.rate('tidemark_client_errors_total', 'tidemark_server_errors_total')}
          color="var(--bad)"
          metric="tidemark_client_errors_total + tidemark_server_errors_total"
        />
        <MetricCard
          title="CPU"
          unit="% of a core"
          times={times}
          values={history.rate('process_cpu_ms').map(ms => ms / 10)}
          color="var(--fifth)"
          metric="process_cpu_seconds_total"
        />
      </div>
      <section>
        <h2>Memory</h2>
        {POOLS.map(([name, pool, description]) => {
          const [used, limit] = [metric(`${pool}_bytes`), metric(`${pool}_limit_bytes`)]
          return (
            <div class="meter" title={`tidemark_${pool}_bytes`}>
              <span>
                {name}
                <small>{description}</small>
              </span>
              <meter
                min={0}
                max={100}
                {...(pool === 'block_cache' ? {} : { low: 70, high: 90, optimum: 0 })}
                value={limit ? (used / limit) * 100 : 0}
                aria-label={name}
              />
              <span class="n">
                {formatBytes(used)} of {formatBytes(limit)}
              </span>
            </div>
          )
        })}
      </section>
      <section class="two">
        <div>
          <h2>Disk</h2>
          <dl>
            <dt>Free</dt>
            <dd>
              {formatBytes(freeBytes)}
              {forecast}
            </dd>
            <dt>TSM files</dt>
            <dd>
              {formatCount(metric('tsm_files'))} · {formatBytes(metric('tsm_bytes'))}
            </dd>
            <dt>Write-ahead log</dt>
            <dd>
              {formatBytes(metric('wal_live_bytes'))} of {formatBytes(metric('wal_live_limit_bytes'))}
            </dd>
            <dt>Compactions</dt>
            <dd>
              {formatCount(metric('compactions'))} running, {formatCount(metric('compactions_total'))}{' '}
              completed, {formatCount(metric('compaction_errors_total'))} failed
            </dd>
            <dt>Corruption</dt>
            <dd>
              {formatCount(corruptions)} in TSM files,{' '}
              {formatCount(metric('wal_damages_total'))} in the WAL
            </dd>
          </dl>
        </div>
        <div>
          <h2>Process</h2>
          <dl>
            <dt>Version</dt>
            <dd>
              {node.report!.version}, {node.report!.cores} {node.report!.cores === 1 ? 'core' : 'cores'}
            </dd>
            <dt>Resident memory</dt>
            <dd>{formatBytes(now.process_resident_memory_bytes)}</dd>
            <dt>Connections</dt>
            <dd>{formatCount(metric('connections_open'))}</dd>
            <dt>Shards</dt>
            <dd>{formatCount(metric('shards'))}</dd>
            <dt>Open files</dt>
            <dd>{formatCount(now.process_open_fds)}</dd>
          </dl>
        </div>
      </section>
    </>
  )
}

type MetricCardProps = {
  title: string
  unit: string
  times: number[]
  values: number[]
  /** The tooltip: the metric's documented name in `/metrics`, which may differ from its sample column. */
  metric: string
  color?: string
}

function MetricCard({ title, unit, times, values, metric, color }: MetricCardProps) {
  const last = values.at(-1) ?? 0
  return (
    <div class="card" title={metric}>
      <h3>{title}</h3>
      <b>
        {last >= 1e4 ? formatNumber(last) : last >= 10 ? Math.round(last) : Math.round(last * 10) / 10}{' '}
        <small>{unit}</small>
      </b>
      <Sparkline times={times} values={values} color={color} />
    </div>
  )
}

type Warning = { time: number; error: boolean; text: string; fields: Record<string, string> }

function Warnings({ isCluster }: { isCluster: boolean }) {
  const [warnings, setWarnings] = useState<(Warning & { node: NodeResponse<Warning[]> })[]>([])
  usePolling(WARNINGS_POLL_INTERVAL_MS, () =>
    fromAllNodes<Warning>('warnings').then(
      fetched => setWarnings(fetched.sort((a, b) => b.time - a.time)),
      () => {},
    ),
  )
  return (
    <section>
      <h2>
        Recent warnings <small>Warnings and errors from the server log</small>
      </h2>
      {!warnings.length ? (
        <p class="dim">No warnings since startup.</p>
      ) : (
        <div class="wide">
          <table>
            <tbody>
              {warnings.slice(0, 200).map(({ time, error, text, fields, node }) => {
                const { query: q, database, ...others } = fields
                return (
                  <tr>
                    <td class="n">{formatTimeOfDay(time)}</td>
                    {isCluster && <td>{node.name}</td>}
                    <td class={error ? 'bad' : ''}>{text}</td>
                    <td class="statement">
                      <code>{q ?? ''}</code>{' '}
                      {Object.entries(others)
                        .map(([name, value]) => `${name}=${value}`)
                        .join(' ')}
                    </td>
                    <td class="actions">{q && <OpenQuery q={q} db={database ?? ''} />}</td>
                  </tr>
                )
              })}
            </tbody>
          </table>
        </div>
      )}
    </section>
  )
}
