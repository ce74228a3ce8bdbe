// The application shell: navigation, the login check and keyboard shortcuts.
import { render } from 'preact'
import { useEffect, useRef, useState } from 'preact/hooks'
import { link, route } from './address'
import { isOffline, needsLogin } from './api'
import { ConfirmDialog } from './dialog'
import { focusEditor } from './editor'
import { Login } from './login'
import { ClusterPage } from './pages/cluster'
import { Explore } from './pages/explore'
import { HealthPage } from './pages/health'
import { Manage } from './pages/manage'
import { Queries } from './pages/queries'
import { SchemaPage } from './pages/schema'
import { Write } from './pages/write'
import { loadSession, databases, isDark, logOut, session, toast, toggleTheme } from './session'
import { vendorId } from './vendor'

declare const BUILD_ID: string
declare const VENDOR_ID: string
/** `start.ts` checks these two exports to detect assets from different builds. */
export const build = BUILD_ID
export const vendorMatches = vendorId === VENDOR_ID

type Page = { name: string; icon: string; view: () => preact.JSX.Element; isAdminOnly?: boolean }

const PAGES: Record<string, Page> = {
  explore: { name: 'Explore', icon: 'M3 17l5-6 4 3 6-8M3 21h18', view: Explore },
  schema: { name: 'Schema', icon: 'M4 5h6M4 12h10M4 19h16', view: SchemaPage },
  queries: { name: 'Queries', icon: 'M12 7v5l3 3M21 12a9 9 0 11-18 0 9 9 0 0118 0', view: Queries },
  health: { name: 'Health', icon: 'M2 12h5l2-6 4 12 3-6h6', view: HealthPage },
  cluster: {
    name: 'Cluster',
    icon: 'M9 3h6v6H9zM3 15h6v6H3zM15 15h6v6h-6zM12 9v3M6 15v-3h12v3',
    view: ClusterPage,
    isAdminOnly: true,
  },
  write: { name: 'Write', icon: 'M12 4v12M7 9l5-5 5 5M4 20h16', view: () => <Write /> },
  manage: {
    name: 'Manage',
    icon: 'M4 7h10M18 7h2M4 17h2M10 17h10M16 4v6M8 14v6',
    view: Manage,
    isAdminOnly: true,
  },
}

/** Pressing `g` and then the first letter of a page's name opens that page. */
const SHORTCUTS: [string, string][] = [
  ['/', 'Focus the editor or search box'],
  ['Ctrl Enter', 'Run query'],
  ['Ctrl Space', 'Autocomplete'],
  ['Alt ↑ ↓', 'Previous or next query in history'],
  ['g then e s q h c w m', 'Go to a page by its first letter'],
  ['?', 'Show keyboard shortcuts'],
]
const KEY_SEQUENCE_TIMEOUT_MS = 1000

function useShortcuts(showShortcuts: () => void) {
  const gKeyPressedAt = useRef(0)
  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement
      const isTyping = /^(input|textarea|select)$/i.test(target.tagName) || target.shadowRoot
      if (
        isTyping ||
        event.ctrlKey ||
        event.metaKey ||
        event.altKey ||
        document.querySelector('dialog[open]')
      )
        return
      const page = Object.keys(PAGES).find(name => name[0] === event.key)
      if (event.key === 'g') gKeyPressedAt.current = Date.now()
      else if (page && Date.now() - gKeyPressedAt.current < KEY_SEQUENCE_TIMEOUT_MS)
        location.hash = link({ page })
      else if (event.key === '?') showShortcuts()
      else if (event.key === '/') {
        event.preventDefault()
        if (route.value.page === 'explore') focusEditor()
        else document.querySelector<HTMLInputElement>('main input[type=search]')?.focus()
      }
    }
    addEventListener('keydown', onKeyDown)
    return () => removeEventListener('keydown', onKeyDown)
  }, [])
}

function ShortcutsDialog({ onClose }: { onClose(): void }) {
  const dialog = useRef<HTMLDialogElement>(null)
  useEffect(() => dialog.current!.showModal(), [])
  return (
    <dialog ref={dialog} aria-labelledby="shortcuts" onClose={onClose}>
      <h2 id="shortcuts">Keyboard shortcuts</h2>
      <dl>
        {SHORTCUTS.map(([key, description]) => (
          <>
            <dt>
              <kbd>{key}</kbd>
            </dt>
            <dd>{description}</dd>
          </>
        ))}
      </dl>
      <form method="dialog" class="bar end">
        <button class="main" autofocus>
          Close
        </button>
      </form>
    </dialog>
  )
}

const Icon = ({ path }: { path: string }) => (
  <svg viewBox="0 0 24 24" aria-hidden="true">
    <path d={path} />
  </svg>
)

function Navigation({ page }: { page: string }) {
  const visiblePages = Object.entries(PAGES).filter(
    ([, { isAdminOnly }]) => !isAdminOnly || session.value?.admin,
  )
  return (
    <nav aria-label="Pages">
      <a class="logo wide-only" href="#explore" aria-label="Tidemark home">
        <svg viewBox="0 0 32 32" aria-hidden="true">
          <rect width="32" height="32" rx="8" fill="var(--accent)" />
          <path d="M4 19c4-8 8-8 12 0s8 8 12 0" fill="none" stroke="var(--on-accent)" stroke-width="3" />
        </svg>
      </a>
      {visiblePages.map(([key, { name, icon }]) => (
        <a href={link({ page: key })} aria-current={key === page ? 'page' : undefined}>
          <Icon path={icon} />
          {name}
        </a>
      ))}
      <span class="space wide-only" />
      {session.value?.user && (
        <button class="wide-only" title={`Log out ${session.value.user}`} onClick={logOut}>
          <Icon path="M10 4H5v16h5M14 8l4 4-4 4M18 12H9" />
          Log out
        </button>
      )}
      <button class="wide-only" aria-pressed={isDark.value} onClick={toggleTheme}>
        <Icon path="M12 3a9 9 0 109 9 7 7 0 01-9-9z" />
        {isDark.value ? 'Light' : 'Dark'}
      </button>
    </nav>
  )
}

function App() {
  const [showsShortcuts, setShowsShortcuts] = useState(false)
  // Load the session at startup, and again after reconnecting in case the server was unreachable at first.
  useEffect(() => void (!isOffline.value && !session.value && loadSession()), [isOffline.value])
  useShortcuts(() => setShowsShortcuts(true))
  const offlineBanner = isOffline.value && (
    <p class="offline" role="alert">
      Cannot reach the server. Reconnecting…
    </p>
  )
  if (needsLogin.value || session.value?.wantsAdmin)
    return (
      <>
        {offlineBanner}
        <Login isFirstUser={Boolean(session.value?.wantsAdmin)} />
      </>
    )
  if (!session.value || !databases.value) return <>{offlineBanner}</>
  const page = PAGES[route.value.page] ? route.value.page : 'explore'
  const { view: View, isAdminOnly } = PAGES[page]
  const lacksDatabase =
    !databases.value.some(name => name !== session.value!.monitor) &&
    ['explore', 'schema', 'write'].includes(page)
  document.title = `${PAGES[page].name} · Tidemark`
  return (
    <>
      <Navigation page={page} />
      <main>
        {offlineBanner}
        {isAdminOnly && !session.value.admin ? (
          <div class="empty">
            <h1>Admin privileges required</h1>
          </div>
        ) : !lacksDatabase ? (
          <View key={page} />
        ) : session.value.admin && !session.value.readOnly ? (
          <Write isOnboarding />
        ) : (
          <div class="empty">
            <h1>No databases</h1>
            <p>You do not have access to any database.</p>
          </div>
        )}
        <footer class="small-only">
          <button class="ghost" onClick={toggleTheme}>
            {isDark.value ? 'Light' : 'Dark'}
          </button>
          {session.value.user && (
            <button class="ghost" onClick={logOut}>
              Log out {session.value.user}
            </button>
          )}
        </footer>
      </main>
      {toast.value && (
        <div class="toast" role="status">
          {toast.value}
        </div>
      )}
      <ConfirmDialog />
      {showsShortcuts && <ShortcutsDialog onClose={() => setShowsShortcuts(false)} />}
    </>
  )
}

export const start = () => render(<App />, document.getElementById('app')!)
