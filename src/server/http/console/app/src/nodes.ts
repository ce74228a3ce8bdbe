// Fetches data that each node of the cluster reports about itself.
import { fetchJson } from './api'

/** One node's entry in a `/ui/api/` response. `report` is null if the node did not respond. */
export type NodeResponse<T> = {
  id: number
  /** The name that problems use. */
  name: string
  host: string
  http: string
  /** Whether this is the node that served the request. */
  this: boolean
  /** `late` means that the node is slow. */
  state: 'up' | 'late' | 'unreachable'
  report: T | null
}

/** Fetches a list from every node and returns all items, each with its node. */
export async function fromAllNodes<T>(endpoint: string): Promise<(T & { node: NodeResponse<T[]> })[]> {
  const nodes = await fetchJson<NodeResponse<T[]>[]>(endpoint)
  return nodes.flatMap(node => (node.report ?? []).map(item => ({ ...item, node })))
}
