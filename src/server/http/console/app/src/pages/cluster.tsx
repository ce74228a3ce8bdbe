// The Cluster page: what `tidemarkd cluster status` shows.
import { useRef, useState } from 'preact/hooks'
import { link } from '../address'
import { responseError, send } from '../api'
import { formatBytes, formatCount, formatDuration, formatTimestamp } from '../format'
import { type Problem, Verdict } from '../problems'
import { usePolling } from '../repeat'

const POLL_INTERVAL_MS = 3000
const SHARDS_SHOWN = 50

type Node = {
  id: number
  http_address: string
  rpc_address: string
  state: string
  roles: string[]
  version: string
  zone: string | null
  shards: number
  used_bytes: number | null
  free_bytes: number | null
  hint_bytes: number | null
}
type Policy = { database: string; retention_policy: string }
type Shard = Policy & { id: number; start: number; end: number; owners: number[]; current: number[] }
type ShardList = { count: number; shards: Shard[] }
type Copy = {
  shard: number
  from: number
  to: number
  bytes: number
  bytes_left: number
  seconds_left: number | null
}
type Status = {
  problem_list: Problem[]
  nodes: Node[]
  unavailable: ShardList
  under_replicated: ShardList
  moving: ShardList
  copies: Copy[]
  single_replica_policies: Policy[]
  rebalancing_paused: boolean
}
type Columns<T> = Record<string, (row: T) => string | number>

const size = (bytes: number | null) => (bytes === null ? '–' : formatBytes(bytes))
const time = (ns: number) => formatTimestamp(Math.round(ns / 1e6))

const NODE_COLUMNS: Columns<Node> = {
  ID: node => node.id,
  State: node => node.state,
  HTTP: node => node.http_address,
  RPC: node => node.rpc_address,
  Roles: node => node.roles.join(', '),
  Version: node => node.version,
  Zone: node => node.zone ?? '–',
  Shards: node => formatCount(node.shards),
  Used: node => size(node.used_bytes),
  Free: node => size(node.free_bytes),
  Hints: node => size(node.hint_bytes),
}
const POLICY_COLUMNS: Columns<Policy> = {
  Database: policy => policy.database,
  'Retention policy': policy => policy.retention_policy,
}
const SHARD_COLUMNS: Columns<Shard> = {
  Shard: shard => shard.id,
  ...POLICY_COLUMNS,
  Start: shard => time(shard.start),
  End: shard => time(shard.end),
  Owners: shard => shard.owners.join(', '),
  Current: shard => shard.current.join(', ') || '–',
}
const COPY_COLUMNS: Columns<Copy> = {
  Shard: copy => copy.shard,
  From: copy => copy.from,
  To: copy => copy.to,
  Size: copy => size(copy.bytes),
  Left: copy => size(copy.bytes_left),
  'Time left': copy => (copy.seconds_left === null ? '–' : formatDuration(copy.seconds_left * 1000)),
}

export function ClusterPage() {
  const [status, setStatus] = useState<Status>()
  const [error, setError] = useState('')
  // A request can outlast the interval while a node hangs.
  const isLoading = useRef(false)
  usePolling(POLL_INTERVAL_MS, async () => {
    if (isLoading.current) return
    isLoading.current = true
    try {
      const response = await send('cluster/status')
      if (!response.ok) throw await responseError(response)
      setStatus(await response.json())
      setError('')
    } catch (error) {
      setStatus(undefined)
      setError((error as Error).message)
    } finally {
      isLoading.current = false
    }
  })
  return (
    <div class="page">
      <header>
        <h1>Cluster</h1>
        <Verdict problems={status?.problem_list} />
      </header>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      {status && <Details status={status} />}
    </div>
  )
}

const Details = ({ status }: { status: Status }) => (
  <>
    {status.problem_list.length > 0 && (
      <p class="notice">
        The Health page explains{' '}
        <a href={link({ page: 'health' })}>
          {status.problem_list.length} {status.problem_list.length === 1 ? 'problem' : 'problems'}
        </a>
        .
      </p>
    )}
    {status.rebalancing_paused && <p class="notice">Rebalancing is paused.</p>}
    <Table title="Nodes" columns={NODE_COLUMNS} rows={status.nodes} />
    <Shards title="Unavailable shards" list={status.unavailable} />
    <Shards title="Under-replicated shards" list={status.under_replicated} />
    <Shards title="Shards that are changing owners" list={status.moving} />
    <Table title="Running copies" columns={COPY_COLUMNS} rows={status.copies} />
    <Table title="Only one replica" columns={POLICY_COLUMNS} rows={status.single_replica_policies} />
  </>
)

const Shards = ({ title, list }: { title: string; list: ShardList }) => (
  <Table
    title={list.count > SHARDS_SHOWN ? `${title} (${SHARDS_SHOWN} of ${formatCount(list.count)})` : title}
    columns={SHARD_COLUMNS}
    rows={list.shards.slice(0, SHARDS_SHOWN)}
  />
)

function Table<T>({ title, columns, rows }: { title: string; columns: Columns<T>; rows: T[] }) {
  if (!rows.length) return null
  return (
    <section>
      <h2>{title}</h2>
      <div class="wide" tabIndex={0} role="group" aria-label={title}>
        <table>
          <thead>
            <tr>
              {Object.keys(columns).map(name => (
                <th>{name}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {rows.map(row => (
              <tr>
                {Object.values(columns).map(cell => (
                  <td>{cell(row)}</td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  )
}
