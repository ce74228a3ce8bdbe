// Whether the node is well, and the cluster. Trouble comes first.
import { useRef, useState } from 'preact/hooks'
import { go, route } from '../address'
import { tell } from '../api'
import { bytes, clock, count, short, span } from '../format'
import { type Told, fromAllNodes } from '../nodes'
import { OpenQuery } from '../open-query'
import { useEvery } from '../repeat'
import { me } from '../session'
import { Spark } from '../spark'

const EVERY_MS = 2000
const WARNINGS_EVERY_MS = 10_000
const HOUR_MS = 3_600_000
const DAY_MS = 24 * HOUR_MS
/** Before so much time was seen, nothing is said of when the disk is full. */
const FORECAST_AFTER_MS = 10 * 60_000

type Sample = [number, number[]]
type Health = {
  version: string; cores: number; troubles: string[]; now: Record<string, number>; columns: string[]; samples: Sample[]; sample: Sample
}
export type Node = Told<Health>

/** A value per pair of samples. */
export class Past {
  constructor(private columns: string[], private samples: Sample[]) {}

  private at = (name: string) => this.columns.indexOf(name)

  /** The time of each value that `rate` and `each` return. */
  times = () => this.pairs((_, [now]) => now)

  /** How fast a counter grows, per second. */
  rate(...names: string[]): number[] {
    const places = names.map(this.at)
    return this.pairs(([before, from], [now, to]) =>
      places.reduce((sum, at) => sum + Math.max(0, to[at] - from[at]), 0) / Math.max(1, (now - before) / 1000))
  }

  /** ms that each of some took. */
  each(ns: string, calls: string): number[] {
    const [time, count] = [this.at(ns), this.at(calls)]
    return this.pairs(([, from], [, to]) => (to[count] > from[count] ? (to[time] - from[time]) / (to[count] - from[count]) / 1e6 : 0))
  }

  /** ms until a size that falls is 0; `null`: it does not fall, or nobody knows yet. */
  until(name: string): number | null {
    const [first, last] = [this.samples[0], this.samples.at(-1)]
    if (!first || !last || last[0] - first[0] < FORECAST_AFTER_MS) return null
    const at = this.at(name)
    const fallen = first[1][at] - last[1][at]
    return fallen > 0 ? (last[1][at] / fallen) * (last[0] - first[0]) : null
  }

  private pairs(value: (before: Sample, now: Sample) => number) {
    return this.samples.slice(1).map((now, at) => value(this.samples[at], now))
  }
}

/** Keeps an hour of each node: only what is new is asked for. */
function useNodes(): { nodes: Node[]; past: (node: Node) => Past; error: string } {
  const kept = useRef(new Map<number, Sample[]>())
  const [nodes, setNodes] = useState<Node[]>([])
  const [error, setError] = useState('')
  useEvery(EVERY_MS, async () => {
    try {
      const times = [...kept.current.values()].map(samples => samples.at(-1)?.[0] ?? 0)
      const told = await tell<Node[]>('health?since=' + (times.length ? Math.min(...times) : 0))
      for (const { id, told: health } of told) {
        if (!health) continue
        const before = kept.current.get(id) ?? []
        const last = before.at(-1)?.[0] ?? 0
        const oldest = Date.now() - HOUR_MS
        kept.current.set(id, [...before, ...health.samples.filter(([time]) => time > last)].filter(([time]) => time > oldest))
      }
      setNodes(told)
      setError('')
    } catch (error) {
      setError((error as Error).message)
    }
  })
  const past = (node: Node) => new Past(node.told!.columns, [...(kept.current.get(node.id) ?? []), node.told!.sample])
  return { nodes, past, error }
}

/** The worst first: silent, then in trouble, then late, then those with the least free disk. */
function isWorse(a: Node, b: Node): number {
  const badness = ({ state, told }: Node) => (state === 'silent' ? 3 : told!.troubles.length ? 2 : state === 'late' ? 1 : 0)
  const free = ({ told }: Node) => told?.sample[1].at(-1) ?? 0
  return badness(b) - badness(a) || free(a) - free(b) || a.id - b.id
}

export function HealthPage() {
  const { nodes, past, error } = useNodes()
  const sorted = [...nodes].sort(isWorse)
  const shown = nodes.find(node => String(node.id) === route.value.node) ?? (nodes.length === 1 ? nodes[0] : nodes.find(node => node.this))
  const troubles = sorted.flatMap(node => {
    const where = nodes.length > 1 ? `${node.host}: ` : ''
    return node.state === 'silent' ? [`${where}does not answer`] : node.told!.troubles.map(trouble => where + trouble)
  })
  return <div class="page">
    <header>
      <h1>Health</h1>
      {nodes.length > 0 && <span class={troubles.length ? 'pill bad' : 'pill'} role="status">{troubles.length ? 'needs somebody to look' : 'ready for queries and writes'}</span>}
    </header>
    {error && <p class="error" role="alert">{error}</p>}
    {troubles.length > 0 && <section class="trouble" role="alert"><h2>{troubles.length === 1 ? 'Trouble' : 'Troubles'}</h2>
      <ul>{troubles.map(trouble => <li>{trouble}{adviceFor(trouble)}</li>)}</ul></section>}
    {nodes.length > 1 && <Nodes nodes={sorted} past={past} chosen={shown?.id} />}
    {shown?.told && <NodeHealth node={shown} past={past(shown)} />}
    {me.value?.admin && <Warnings hasNodes={nodes.length > 1} />}
  </div>
}

function adviceFor(trouble: string): string {
  if (/disk full/i.test(trouble)) return '. Make room on the disk, or shorten a retention policy; writes go on by themselves.'
  if (/read.?only|no more writes|restart/i.test(trouble)) return '. Reads go on. Look at the disk, then restart the node.'
  if (/does not answer/.test(trouble)) return '. Is its process running, and can the others reach it?'
  return ''
}

function Nodes({ nodes, past, chosen }: { nodes: Node[]; past(node: Node): Past; chosen?: number }) {
  return <section>
    <h2>Nodes <small>the worst first; choose one to look closer</small></h2>
    <div class="wide"><table>
      <thead><tr><th>node</th><th>state</th><th>version</th><th class="n">points/s</th><th class="n">CPU</th><th class="n">disk free</th><th class="n">hinted handoff</th></tr></thead>
      <tbody>{nodes.map(node => {
        const { told } = node
        const history = told && past(node)
        return <tr key={node.id} class={node.id === chosen ? 'chosen' : ''}>
          <td><button class="link" aria-pressed={node.id === chosen} disabled={!told} onClick={() => go({ node: String(node.id) })}>{node.host}</button></td>
          <td>{node.state === 'silent' ? 'silent' : told!.troubles.length ? 'in trouble' : node.state === 'late' ? 'slow to answer' : 'well'}</td>
          <td>{told?.version ?? '–'}</td>
          <td class="n">{history ? short(history.rate('tidemark_store_points_total').at(-1)) : '–'}</td>
          <td class="n">{history ? `${short(history.rate('process_cpu_ms').at(-1)! / 10)} %` : '–'}</td>
          <td class="n">{told ? bytes(told.sample[1].at(-1)) : '–'}</td>
          <td class="n">{told ? bytes(told.now.tidemark_hint_bytes) : '–'}</td>
        </tr>
      })}</tbody>
    </table></div>
  </section>
}

const POOLS: [string, string, string][] = [
  ['Write', 'write_pool', 'WAL and cache; full: writes wait, then 503'], ['Index', 'index_pool', 'grows with the number of series'],
  ['Queries', 'query_pool', 'one may take half'], ['Blocks', 'block_cache', 'read from files; full is normal'],
  ['Merges', 'compaction_pool', 'compaction'], ['Bodies', 'body_pool', 'requests on their way in'],
]

function NodeHealth({ node, past }: { node: Node; past: Past }) {
  const { now } = node.told!
  const of = (name: string) => now[`tidemark_${name}`] ?? 0
  const free = node.told!.sample[1].at(-1)!
  const times = past.times()
  const left = past.until('disk_free_bytes')
  const full = left === null ? '' : left > 365 * DAY_MS ? ', for more than a year' : `, full in about ${span(left)}`
  return <>
    <div class="cards">
      <Figure title="Written" unit="points/s" times={times} values={past.rate('tidemark_store_points_total')} metric="tidemark_store_points_total" />
      <Figure title="A write takes" unit="ms" times={times} values={past.each('tidemark_write_requests_ns_total', 'tidemark_write_requests_total')} color="var(--second)" metric="tidemark_write_requests_ns_total" />
      <Figure title="Asked" unit="queries/s" times={times} values={past.rate('tidemark_queries_finished_total')} color="var(--third)" metric="tidemark_queries_finished_total" />
      <Figure title="A query takes" unit="ms" times={times} values={past.each('tidemark_query_duration_ns_total', 'tidemark_queries_finished_total')} color="var(--fourth)" metric="tidemark_query_duration_ns_total" />
      <Figure title="Refused or failed" unit="requests/s" times={times} values={past.rate('tidemark_client_errors_total', 'tidemark_server_errors_total')} color="var(--bad)" metric="tidemark_client_errors_total + tidemark_server_errors_total" />
      <Figure title="CPU" unit="% of a core" times={times} values={past.rate('process_cpu_ms').map(ms => ms / 10)} color="var(--fifth)" metric="process_cpu_seconds" />
    </div>
    <section><h2>Memory</h2>{POOLS.map(([name, pool, what]) => {
      const [used, most] = [of(`${pool}_bytes`), of(`${pool}_limit_bytes`)]
      return <div class="meter" title={`tidemark_${pool}_bytes`}><span>{name}<small>{what}</small></span>
        <meter min={0} max={100} low={70} high={90} optimum={pool === 'block_cache' ? 100 : 0} value={most ? (used / most) * 100 : 0} aria-label={name} />
        <span class="n">{bytes(used)} of {bytes(most)}</span></div>
    })}</section>
    <section class="two">
      <div><h2>Disk</h2><dl>
        <dt>Free</dt><dd>{bytes(free)}{full}</dd>
        <dt>Files</dt><dd>{count(of('tsm_files'))} · {bytes(of('tsm_bytes'))}</dd>
        <dt>Write-ahead log</dt><dd>{bytes(of('wal_live_bytes'))} of {bytes(of('wal_live_limit_bytes'))}</dd>
        <dt>Merges</dt><dd>{count(of('compactions'))} running, {count(of('compactions_total'))} done, {count(of('compaction_errors_total'))} failed</dd>
        <dt>Damaged</dt><dd>{count(of('scrub_damaged_total'))} pieces of files, {count(of('wal_damages_total'))} records of the log</dd>
      </dl></div>
      <div><h2>Process</h2><dl>
        <dt>Version</dt><dd>{node.told!.version}, {node.told!.cores} {node.told!.cores === 1 ? 'core' : 'cores'}</dd>
        <dt>Resident</dt><dd>{bytes(now.process_resident_memory_bytes)}</dd>
        <dt>Connections</dt><dd>{count(of('connections_open'))}</dd>
        <dt>Shards</dt><dd>{count(of('shards'))}</dd>
        <dt>Open files</dt><dd>{count(now.process_open_fds)}</dd>
      </dl></div>
    </section>
  </>
}

type FigureProps = { title: string; unit: string; times: number[]; values: number[]; metric: string; color?: string }

function Figure({ title, unit, times, values, metric, color }: FigureProps) {
  const last = values.at(-1) ?? 0
  return <div class="card" title={metric}><h3>{title}</h3><b>{last >= 1e4 ? short(last) : last >= 10 ? Math.round(last) : Math.round(last * 10) / 10} <small>{unit}</small></b>
    <Spark times={times} values={values} color={color} /></div>
}

type Warning = { time: number; error: boolean; text: string; fields: Record<string, string> }

function Warnings({ hasNodes }: { hasNodes: boolean }) {
  const [all, setAll] = useState<(Warning & { node: Told<Warning[]> })[]>([])
  useEvery(WARNINGS_EVERY_MS, () => fromAllNodes<Warning>('warnings').then(found => setAll(found.sort((a, b) => b.time - a.time)), () => {}))
  return <section>
    <h2>Lately <small>warnings and errors of the log</small></h2>
    {!all.length ? <p class="dim">Nothing since the start.</p> : <div class="wide"><table><tbody>{all.slice(0, 200).map(({ time, error, text, fields, node }) => {
      const { query: q, database, ...others } = fields
      return <tr>
        <td class="n">{clock(time)}</td>{hasNodes && <td>{node.host}</td>}<td class={error ? 'bad' : ''}>{text}</td>
        <td class="statement"><code>{q ?? ''}</code> {Object.entries(others).map(([name, value]) => `${name}=${value}`).join(' ')}</td>
        <td class="actions">{q && <OpenQuery q={q} db={database ?? ''} />}</td>
      </tr>
    })}</tbody></table></div>}
  </section>
}
