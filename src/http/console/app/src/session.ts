// Who uses the page, what he may, and what all pages share.
import { computed, effect, signal } from '@preact/signals'
import { column, login, needsLogin, tell } from './api'

export type Me = {
  user: string | null
  admin: boolean
  /** Privilege by database, of who is no administrator. */
  databases: Record<string, string>
  users: boolean
  wantsAdmin: boolean
  readOnly: boolean
  version: string
  nodes: number
  monitor: string
}

export const me = signal<Me | null>(null)
export const databases = signal<string[] | null>(null)
/** A word at the edge of the page, for a moment. */
export const note = signal('')
export const mayChange = computed(() => Boolean(me.value && !me.value.readOnly))

let noteEnds = 0
export function say(text: string) {
  note.value = text
  clearTimeout(noteEnds)
  noteEnds = window.setTimeout(() => (note.value = ''), 3000)
}

/** Asks who this is and what there is. */
export async function begin() {
  const asker = login.value
  const known = await tell<Me>('me').catch(() => null)
  // Meanwhile somebody may have left.
  if (!known || login.value !== asker) return
  me.value = known
  needsLogin.value = false
  if (!known.wantsAdmin) await loadDatabases()
}

export async function loadDatabases() {
  const all = await column('SHOW DATABASES').catch(() => null)
  if (all) databases.value = [...all.filter(name => name !== me.value?.monitor), ...all.filter(name => name === me.value?.monitor)]
}

export function leave() {
  sessionStorage.removeItem('tidemark-login')
  login.value = null
  me.value = databases.value = null
  needsLogin.value = true
}

const THEME = 'tidemark-theme'
const system = matchMedia('(prefers-color-scheme: dark)')
const chosenTheme = () => localStorage.getItem(THEME)

/** As the system is, until somebody chooses. */
export const isDark = signal(chosenTheme() ? chosenTheme() === 'dark' : system.matches)
system.addEventListener('change', () => {
  if (!chosenTheme()) isDark.value = system.matches
})
effect(() => void (document.documentElement.dataset.theme = isDark.value ? 'dark' : 'light'))

export function switchTheme() {
  isDark.value = !isDark.value
  localStorage.setItem(THEME, isDark.value ? 'dark' : 'light')
}

/** `navigator.clipboard` is there on HTTPS and localhost only. */
export function copy(text: string, what: string) {
  const done = () => say(`${what} copied`)
  if (navigator.clipboard) return void navigator.clipboard.writeText(text).then(done, () => say('The browser does not let this page copy.'))
  const area = Object.assign(document.createElement('textarea'), { value: text })
  document.body.append(area)
  area.select()
  const isCopied = document.execCommand('copy')
  area.remove()
  if (isCopied) done()
  else say('The browser does not let this page copy.')
}

const MINE = 'tidemark-queries'
const MINE_MAX = 100
export type Mine = { q: string; db: string; at: number }

/** The queries run in this browser, newest first. */
export const mine = signal<Mine[]>(JSON.parse(localStorage.getItem(MINE) ?? '[]'))

export function remember(q: string, db: string) {
  // A password is nobody's to read later.
  if (!q.trim() || /\bpassword\b/i.test(q)) return
  mine.value = [{ q, db, at: Date.now() }, ...mine.value.filter(one => one.q !== q || one.db !== db)].slice(0, MINE_MAX)
  localStorage.setItem(MINE, JSON.stringify(mine.value))
}

export function forgetMine() {
  mine.value = []
  localStorage.removeItem(MINE)
}
