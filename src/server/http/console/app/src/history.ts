// The query history in local storage. It is stored with a username and never shown to another user.
import { signal } from '@preact/signals'

/** `q` is the query text, and `at` is when it ran, in Unix milliseconds. */
export type HistoryEntry = { q: string; db: string; rp?: string; at: number }
/** `user` is null if authentication is off. */
type StoredHistory = { user: string | null; entries: HistoryEntry[] }

const KEY = 'tidemark-queries'
const ENTRIES_MAX = 100

/** Newest first. */
export const queryHistory = signal<HistoryEntry[]>([])
/** The user who is logged in. */
let owner: string | null = null

/** Returns the stored entries if they belong to the current user. */
function read(): HistoryEntry[] {
  try {
    const parsed: StoredHistory | HistoryEntry[] = JSON.parse(localStorage.getItem(KEY) ?? '[]')
    // Older releases stored a plain array without an owner.
    const { user, entries } = Array.isArray(parsed) ? { user: null, entries: parsed } : parsed
    return user === owner ? entries : []
  } catch {
    return []
  }
}

/** Loads the history of a user who has logged in, and deletes any other user's. */
export function openHistory(user: string | null) {
  owner = user
  queryHistory.value = read()
  if (!queryHistory.value.length) localStorage.removeItem(KEY)
}

export function addToHistory(query: Omit<HistoryEntry, 'at'>) {
  // Read from storage again, because another tab may have changed or cleared it.
  const others = read().filter(
    ({ q, db, rp }) => q !== query.q || db !== query.db || (rp ?? '') !== (query.rp ?? ''),
  )
  queryHistory.value = [{ ...query, at: Date.now() }, ...others].slice(0, ENTRIES_MAX)
  const stored: StoredHistory = { user: owner, entries: queryHistory.value }
  localStorage.setItem(KEY, JSON.stringify(stored))
}

export function clearHistory() {
  queryHistory.value = []
  localStorage.removeItem(KEY)
}
