// The frame around the pages: where they are, who uses them, and the keys that lead there.
import { render } from 'preact'
import { useEffect, useRef, useState } from 'preact/hooks'
import { link, route } from './address'
import { isAway, needsLogin } from './api'
import { Questions } from './dialog'
import { focusEditor } from './editor'
import { Login } from './login'
import { Explore } from './pages/explore'
import { HealthPage } from './pages/health'
import { Manage } from './pages/manage'
import { Queries } from './pages/queries'
import { SchemaPage } from './pages/schema'
import { Write } from './pages/write'
import { begin, databases, isDark, leave, me, note, switchTheme } from './session'
import { vendorId } from './vendor'

declare const BUILD_ID: string
declare const VENDOR_ID: string
export const build = BUILD_ID
export const hasItsLibraries = vendorId === VENDOR_ID

type Page = { name: string; icon: string; view: () => preact.JSX.Element; isForAdministrators?: boolean }

const PAGES: Record<string, Page> = {
  explore: { name: 'Explore', icon: 'M3 17l5-6 4 3 6-8M3 21h18', view: Explore },
  schema: { name: 'Schema', icon: 'M4 5h6M4 12h10M4 19h16', view: SchemaPage },
  queries: { name: 'Queries', icon: 'M12 7v5l3 3M21 12a9 9 0 11-18 0 9 9 0 0118 0', view: Queries },
  health: { name: 'Health', icon: 'M2 12h5l2-6 4 12 3-6h6', view: HealthPage },
  write: { name: 'Write', icon: 'M12 4v12M7 9l5-5 5 5M4 20h16', view: () => <Write /> },
  manage: { name: 'Manage', icon: 'M4 7h10M18 7h2M4 17h2M10 17h10M16 4v6M8 14v6', view: Manage, isForAdministrators: true },
}

/** A page's key after `g` is its first letter. */
const KEYS: [string, string][] = [
  ['/', 'into the editor'], ['Ctrl Enter', 'run the query'], ['Ctrl Space', 'complete'], ['Alt ↑ ↓', 'older and newer queries of yours'],
  ['g then e s q h w m', 'to a page by its first letter'], ['?', 'this list'],
]
const SECOND_KEY_MS = 1000

function useKeys(showKeys: () => void) {
  const wentAt = useRef(0)
  useEffect(() => {
    const press = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement
      const isTyping = /^(input|textarea|select)$/i.test(target.tagName) || target.shadowRoot
      if (isTyping || event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog[open]')) return
      const page = Object.keys(PAGES).find(name => name[0] === event.key)
      if (event.key === 'g') wentAt.current = Date.now()
      else if (page && Date.now() - wentAt.current < SECOND_KEY_MS) location.hash = link({ page })
      else if (event.key === '?') showKeys()
      else if (event.key === '/') {
        event.preventDefault()
        if (route.value.page === 'explore') focusEditor()
        else document.querySelector<HTMLInputElement>('main input[type=search]')?.focus()
      }
    }
    addEventListener('keydown', press)
    return () => removeEventListener('keydown', press)
  }, [])
}

function Keys({ onClose }: { onClose(): void }) {
  const dialog = useRef<HTMLDialogElement>(null)
  useEffect(() => dialog.current!.showModal(), [])
  return <dialog ref={dialog} aria-labelledby="keys" onClose={onClose}>
    <h2 id="keys">Keys</h2>
    <dl>{KEYS.map(([key, does]) => <><dt><kbd>{key}</kbd></dt><dd>{does}</dd></>)}</dl>
    <form method="dialog" class="bar end"><button class="main" autofocus>Close</button></form>
  </dialog>
}

const Icon = ({ path }: { path: string }) => <svg viewBox="0 0 24 24" aria-hidden="true"><path d={path} /></svg>

function Navigation({ page }: { page: string }) {
  const shown = Object.entries(PAGES).filter(([, { isForAdministrators }]) => !isForAdministrators || me.value?.admin)
  return <nav aria-label="Pages">
    <a class="logo wide-only" href="#explore" aria-label="Tidemark: start"><svg viewBox="0 0 32 32" aria-hidden="true">
      <rect width="32" height="32" rx="8" fill="var(--accent)" /><path d="M4 19c4-8 8-8 12 0s8 8 12 0" fill="none" stroke="var(--on-accent)" stroke-width="3" /></svg></a>
    {shown.map(([key, { name, icon }]) => <a href={link({ page: key })} aria-current={key === page ? 'page' : undefined}><Icon path={icon} />{name}</a>)}
    <span class="space wide-only" />
    {me.value?.user && <button class="wide-only" title={`Log out ${me.value.user}`} onClick={leave}><Icon path="M10 4H5v16h5M14 8l4 4-4 4M18 12H9" />Log out</button>}
    <button class="wide-only" aria-pressed={isDark.value} onClick={switchTheme}><Icon path="M12 3a9 9 0 109 9 7 7 0 01-9-9z" />{isDark.value ? 'Light' : 'Dark'}</button>
  </nav>
}

function App() {
  const [hasKeys, setKeys] = useState(false)
  // Again when the server is back, if it was away at first.
  useEffect(() => void (!isAway.value && !me.value && begin()), [isAway.value])
  useKeys(() => setKeys(true))
  const away = isAway.value && <p class="away" role="alert">The server does not answer. Trying again …</p>
  if (needsLogin.value || me.value?.wantsAdmin) return <>{away}<Login isFirst={Boolean(me.value?.wantsAdmin)} /></>
  if (!me.value || !databases.value) return <>{away}</>
  const page = PAGES[route.value.page] ? route.value.page : 'explore'
  const { view: View, isForAdministrators } = PAGES[page]
  const isEmpty = !databases.value.some(name => name !== me.value!.monitor) && ['explore', 'schema', 'write'].includes(page)
  document.title = `${PAGES[page].name} · Tidemark`
  return <>
    <Navigation page={page} />
    <main>
      {away}
      {isForAdministrators && !me.value.admin ? <div class="empty"><h1>This page is for administrators</h1></div>
        : !isEmpty ? <View key={page} />
        : me.value.admin && !me.value.readOnly ? <Write isFirst />
        : <div class="empty"><h1>Nothing here yet</h1><p>There is no database that you may see.</p></div>}
      <footer class="small-only">
        <button class="ghost" onClick={switchTheme}>{isDark.value ? 'Light' : 'Dark'}</button>
        {me.value.user && <button class="ghost" onClick={leave}>Log out {me.value.user}</button>}
      </footer>
    </main>
    {note.value && <div class="note" role="status">{note.value}</div>}
    <Questions />
    {hasKeys && <Keys onClose={() => setKeys(false)} />}
  </>
}

export const start = () => render(<App />, document.getElementById('app')!)
