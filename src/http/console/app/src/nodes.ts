// What the nodes of the cluster tell of themselves.
import { tell } from './api'

export type Told<T> = { id: number; host: string; http: string; this: boolean; state: 'up' | 'late' | 'silent'; told: T | null }

/** Each element of what all nodes tell, with its node. */
export async function fromAllNodes<T>(topic: string): Promise<(T & { node: Told<T[]> })[]> {
  const nodes = await tell<Told<T[]>[]>(topic)
  return nodes.flatMap(node => (node.told ?? []).map(one => ({ ...one, node })))
}
