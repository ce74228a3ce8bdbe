// Page state is stored in the URL fragment, so links preserve it and the browser never sends it to the
// server.
import { signal } from '@preact/signals'

export type Route = {
  page: string
  db: string
  rp: string
  /** The query in the editor. */
  q: string
  from: string
  to: string
  /** The auto-refresh interval, such as `5s`, or empty for none. */
  refresh: string
  /** How a result is shown: `chart`, `table` or `json`, or empty for the view that suits it. */
  view: string
  /** The ID of the node that is selected on the Health page. */
  node: string
  /** The search text on the Schema page. */
  find: string
}
const DEFAULTS: Route = {
  page: 'explore',
  db: '',
  rp: '',
  q: '',
  from: 'now-1h',
  to: 'now',
  refresh: '',
  view: '',
  node: '',
  find: '',
}
const KEYS = ['db', 'rp', 'from', 'to', 'refresh', 'view', 'node', 'find', 'q'] as const

/** Parses a URL fragment, using defaults for missing parameters. */
export function parse(hash: string): Route {
  const [page, rest] = hash.replace(/^#/, '').split('?')
  const params = new URLSearchParams(rest)
  const route = { ...DEFAULTS, page: page || DEFAULTS.page }
  for (const key of KEYS) route[key] = params.get(key) ?? DEFAULTS[key]
  return route
}

export function serialize(route: Route): string {
  const parameters = new URLSearchParams()
  for (const key of KEYS) if (route[key] !== DEFAULTS[key]) parameters.set(key, route[key])
  return '#' + route.page + (parameters.size ? '?' + parameters : '')
}

export const route = signal(parse(globalThis.location?.hash ?? ''))
globalThis.addEventListener?.('hashchange', () => (route.value = parse(location.hash)))
globalThis.addEventListener?.('popstate', () => (route.value = parse(location.hash)))

/**
 * Returns the current URL fragment with changes applied. Changing the database resets the retention policy.
 */
export function link(change: Partial<Route>): string {
  const { db, rp } = route.value
  return serialize({ ...route.value, rp: (change.db ?? db) === db ? rp : '', ...change })
}

export function navigate(change: Partial<Route>, mode: 'push' | 'replace' = 'push') {
  const to = link(change)
  if (to === location.hash) return
  history[mode === 'push' ? 'pushState' : 'replaceState'](null, '', to)
  route.value = parse(to)
}
