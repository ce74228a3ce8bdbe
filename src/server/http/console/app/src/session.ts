// State shared by all pages: the current user and their privileges, the database list, toasts and the theme.
import { computed, effect, signal } from '@preact/signals'
import { queryColumn, authHeader, needsLogin, fetchJson } from './api'
import { clearHistory, openHistory } from './history'

export type Session = {
  user: string | null
  admin: boolean
  /** The user's privilege on each database. Not used for admins. */
  databases: Record<string, string>
  /** Whether authentication is enabled. */
  users: boolean
  /** Whether the first admin user still has to be created. */
  wantsAdmin: boolean
  /** Whether `[http] console-read-only` is set. */
  readOnly: boolean
  version: string
  /** The number of nodes in the cluster. */
  nodes: number
  /** The database that stores the server's own statistics, usually `_internal`. */
  monitor: string
}

export const session = signal<Session | null>(null)
export const databases = signal<string[] | null>(null)
/** A short message that is shown briefly at the bottom of the page. */
export const toast = signal('')
export const canModify = computed(() => Boolean(session.value && !session.value.readOnly))

/** The grants that include each privilege. */
const GRANTS = {
  READ: ['READ', 'ALL PRIVILEGES'],
  WRITE: ['WRITE', 'ALL PRIVILEGES'],
  APPEND: ['APPEND', 'WRITE', 'ALL PRIVILEGES'],
}
export type Privilege = keyof typeof GRANTS

/** Returns whether the user has a privilege on a database. */
export const hasPrivilege = (privilege: Privilege, db: string) =>
  Boolean(session.value?.admin) || GRANTS[privilege].includes(session.value?.databases[db] ?? '')

let toastTimer = 0
export function showToast(text: string) {
  toast.value = text
  clearTimeout(toastTimer)
  toastTimer = window.setTimeout(() => (toast.value = ''), 3000)
}

/** Loads the current user and the list of databases. */
export async function loadSession() {
  const credentials = authHeader.value
  const current = await fetchJson<Session>('me').catch(() => null)
  // The user may have logged out while the request was in flight.
  if (!current || authHeader.value !== credentials) return
  // A different user has logged in after the previous user's credentials stopped working. Discard the
  // previous user's state.
  if (session.value && session.value.user !== current.user && !session.value.wantsAdmin) return resetSession()
  openHistory(current.user)
  session.value = current
  needsLogin.value = false
  if (!current.wantsAdmin) await loadDatabases()
}

export async function loadDatabases() {
  const names = await queryColumn('SHOW DATABASES').catch(() => null)
  if (names)
    databases.value = [
      ...names.filter(name => name !== session.value?.monitor),
      ...names.filter(name => name === session.value?.monitor),
    ]
}

/** Reloads the console at its home URL, so that no cache, result or pending request outlives a session. */
function resetSession() {
  clearHistory()
  authHeader.value = session.value = databases.value = null
  needsLogin.value = false
  history.replaceState(null, '', location.pathname)
  location.reload()
}

export function logOut() {
  sessionStorage.removeItem('tidemark-login')
  resetSession()
}

const THEME_KEY = 'tidemark-theme'
const prefersDark = matchMedia('(prefers-color-scheme: dark)')
const savedTheme = () => localStorage.getItem(THEME_KEY)

/** Follows the system theme until the user selects one. */
export const isDark = signal(savedTheme() ? savedTheme() === 'dark' : prefersDark.matches)
prefersDark.addEventListener('change', () => {
  if (!savedTheme()) isDark.value = prefersDark.matches
})
effect(() => void (document.documentElement.dataset.theme = isDark.value ? 'dark' : 'light'))

export function toggleTheme() {
  isDark.value = !isDark.value
  localStorage.setItem(THEME_KEY, isDark.value ? 'dark' : 'light')
}

/**
 * Copies text, falling back to `execCommand` because `navigator.clipboard` exists only on HTTPS and
 * localhost.
 */
export function copyToClipboard(text: string, label: string) {
  const onCopied = () => showToast(`${label} copied`)
  if (navigator.clipboard)
    return void navigator.clipboard
      .writeText(text)
      .then(onCopied, () => showToast('The browser denied access to the clipboard.'))
  const area = Object.assign(document.createElement('textarea'), { value: text })
  document.body.append(area)
  area.select()
  const isCopied = document.execCommand('copy')
  area.remove()
  if (isCopied) onCopied()
  else showToast('The browser denied access to the clipboard.')
}
