// All state of a page stands behind the # of its address: it is never sent to the server, and a link holds it.
import { signal } from '@preact/signals'

export type Route = {
  page: string; db: string; rp: string; q: string; from: string; to: string; refresh: string; view: string; node: string; find: string
}
const DEFAULTS: Route = { page: 'explore', db: '', rp: '', q: '', from: 'now-1h', to: 'now', refresh: '', view: 'chart', node: '', find: '' }
const KEYS = ['db', 'rp', 'from', 'to', 'refresh', 'view', 'node', 'find', 'q'] as const

/** What an address behind its # says. */
export function parse(hash: string): Route {
  const [page, rest] = hash.replace(/^#/, '').split('?')
  const given = new URLSearchParams(rest)
  const route = { ...DEFAULTS, page: page || DEFAULTS.page }
  for (const key of KEYS) route[key] = given.get(key) ?? DEFAULTS[key]
  return route
}

export function print(route: Route): string {
  const parameters = new URLSearchParams()
  for (const key of KEYS) if (route[key] !== DEFAULTS[key]) parameters.set(key, route[key])
  return '#' + route.page + (parameters.size ? '?' + parameters : '')
}

export const route = signal(parse(globalThis.location?.hash ?? ''))
globalThis.addEventListener?.('hashchange', () => (route.value = parse(location.hash)))
globalThis.addEventListener?.('popstate', () => (route.value = parse(location.hash)))

/** Returns the current address with changes. A retention policy does not follow to another database. */
export function link(change: Partial<Route>): string {
  const { db, rp } = route.value
  return print({ ...route.value, rp: (change.db ?? db) === db ? rp : '', ...change })
}

export function go(change: Partial<Route>, how: 'push' | 'replace' = 'push') {
  const to = link(change)
  if (to === location.hash) return
  history[how === 'push' ? 'pushState' : 'replaceState'](null, '', to)
  route.value = parse(to)
}
