// All state of a page stands behind the # of its address: it is never sent to the server, and a link holds it.
import { signal } from '@preact/signals'

export type Route = { page: string; db: string; q: string; from: string; to: string; view: string; node: string; find: string }
const DEFAULTS: Route = { page: 'explore', db: '', q: '', from: 'now-1h', to: 'now', view: 'chart', node: '', find: '' }
const KEYS = ['db', 'from', 'to', 'view', 'node', 'find', 'q'] as const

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

/** The address of another state; what is not named stays. */
export const link = (change: Partial<Route>) => print({ ...route.value, ...change })

export function go(change: Partial<Route>, how: 'push' | 'replace' = 'push') {
  const to = link(change)
  if (to === location.hash) return
  history[how === 'push' ? 'pushState' : 'replaceState'](null, '', to)
  route.value = parse(to)
}

const UNITS: Record<string, number> = { s: 1e3, m: 6e4, h: 36e5, d: 864e5, w: 6048e5 }

/** `now-6h` or ms since 1970, as ms. */
export function instant(text: string, now = Date.now()): number {
  const past = /^now(?:-(\d+)([smhdw]))?$/.exec(text)
  return past ? now - (past[1] ? Number(past[1]) * UNITS[past[2]] : 0) : Number(text)
}

/** What somebody typed as a range: `6h`, `90m`, `2026-12-01 to 2026-12-03 12:00`. */
export function typedRange(text: string): { from: string; to: string } | null {
  const last = /^\s*(?:last|now-)?\s*(\d+)\s*(s|m|h|d|w)\w*\s*$/i.exec(text)
  if (last) return { from: `now-${last[1]}${last[2].toLowerCase()}`, to: 'now' }
  const [from, to = 'now'] = text.split(/\s+(?:to|until|–|-)\s+/)
  const read = (part: string) => (part.trim() === 'now' ? Date.now() : Date.parse(part.trim().replace(' ', 'T')))
  const [start, end] = [read(from), read(to)]
  return start < end ? { from: String(start), to: to.trim() === 'now' ? 'now' : String(end) } : null
}

const STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14_400, 21_600, 43_200, 86_400, 604_800]

/** Seconds of a window, so that so many of them cover a range. */
export const stepFor = (ms: number, points: number) => STEPS.find(step => step * 1000 * points >= ms) ?? 2_592_000
