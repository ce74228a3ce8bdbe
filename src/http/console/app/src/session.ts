// Who uses the page, what he may, and what all pages share.
import { computed, effect, signal } from '@preact/signals'
import { column, login, needsLogin, tell } from './api'
import { clearHistory, openHistory } from './history'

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

/** Whether the user has a privilege on a database. */
export const may = (privilege: 'READ' | 'WRITE', db: string) =>
  Boolean(me.value?.admin) || [privilege, 'ALL PRIVILEGES'].includes(me.value?.databases[db] ?? '')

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
  // Another user has logged in after the previous user's credentials stopped working.
  if (me.value && me.value.user !== known.user && !me.value.wantsAdmin) return restart()
  openHistory(known.user)
  me.value = known
  needsLogin.value = false
  if (!known.wantsAdmin) await loadDatabases()
}

export async function loadDatabases() {
  const all = await column('SHOW DATABASES').catch(() => null)
  if (all) databases.value = [...all.filter(name => name !== me.value?.monitor), ...all.filter(name => name === me.value?.monitor)]
}

/** Reloads the page at its start address, so that no cache, result or pending request outlives a session. */
function restart() {
  clearHistory()
  login.value = me.value = databases.value = null
  needsLogin.value = false
  history.replaceState(null, '', location.pathname)
  location.reload()
}

export function leave() {
  sessionStorage.removeItem('tidemark-login')
  restart()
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
