// What stands above most pages: which database, and which time.
import { useEffect, useState } from 'preact/hooks'
import { go, route } from './address'
import { isUtc, stamp } from './format'
import { Menu } from './menu'
import { PolicyChoice } from './policy-choice'
import { databases, loadDatabases, may } from './session'
import { instant, typedRange } from './time-range'

const LAST: [string, string][] = [
  ['now-5m', '5 minutes'], ['now-15m', '15 minutes'], ['now-1h', 'hour'], ['now-6h', '6 hours'], ['now-24h', '24 hours'], ['now-7d', '7 days'], ['now-30d', '30 days'],
]

/** The database of the address, or else the first on which the user has the privilege. */
export const chosenDatabase = (privilege: 'READ' | 'WRITE' = 'READ') =>
  route.value.db || (databases.value?.find(db => may(privilege, db)) ?? databases.value?.[0] ?? '')

export function DatabaseChoice() {
  const chosen = chosenDatabase()
  const isNew = !databases.value?.includes(chosen)
  // Somebody else may have made it.
  useEffect(() => void (isNew && loadDatabases()), [chosen])
  return <>
    <label class="choice"><span class="hidden-text">Database</span>
      <select value={chosen} onChange={event => go({ db: event.currentTarget.value, q: '', find: '' })}>
        {databases.value?.map(name => <option>{name}</option>)}
        {isNew && <option>{chosen}</option>}
      </select>
    </label>
    <PolicyChoice db={chosen} rp={route.value.rp} onChange={rp => go({ db: chosen, rp })} />
  </>
}

const REFRESH_MS = new Map([['1s', 1e3], ['5s', 5e3], ['30s', 3e4], ['1m', 6e4], ['5m', 3e5]])

/** The auto-refresh interval of the address; undefined if it is off. */
export const refreshMs = () => REFRESH_MS.get(route.value.refresh)

export const RefreshChoice = () =>
  <select aria-label="Auto-refresh" value={refreshMs() ? route.value.refresh : ''} onChange={event => go({ refresh: event.currentTarget.value }, 'replace')}>
    <option value="">Refresh off</option>
    {[...REFRESH_MS.keys()].map(interval => <option value={interval}>Every {interval}</option>)}
  </select>

function rangeName(from: string, to: string): string {
  if (to === 'now') {
    const known = LAST.find(([value]) => value === from)
    if (known) return 'Last ' + known[1]
    if (from.startsWith('now-')) return 'Last ' + from.slice(4)
    return `Since ${stamp(instant(from)).slice(5, 16)}`
  }
  const [start, end] = [stamp(instant(from)), stamp(instant(to))]
  return `${start.slice(5, 16)} – ${start.slice(0, 10) === end.slice(0, 10) ? end.slice(11, 16) : end.slice(5, 16)}`
}

export function RangeChoice() {
  const { from, to } = route.value
  const [typed, setTyped] = useState('')
  const [isWrong, setWrong] = useState(false)
  return <Menu label={rangeName(from, to)} title="Time range">{close => <>
    <form onSubmit={event => {
      event.preventDefault()
      const range = typedRange(typed, isUtc.value)
      setWrong(!range)
      if (range) {
        go(range)
        setTyped('')
        close()
      }
    }}>
      <label class="field">Any time<input value={typed} placeholder="90m, or 2026-12-01 to 2026-12-03 12:00" aria-invalid={isWrong}
        onInput={event => setTyped(event.currentTarget.value)} /></label>
      {isWrong && <p class="error" role="alert">Enter a duration (1h30m, 3 months), or a start and a later end (YYYY-MM-DD HH:MM).</p>}
    </form>
    {LAST.map(([value, name]) => <button class="pick" aria-pressed={from === value && to === 'now'} onClick={() => { go({ from: value, to: 'now' }); close() }}>Last {name}</button>)}
    <label class="tick"><input type="checkbox" checked={isUtc.value} onChange={event => {
      isUtc.value = event.currentTarget.checked
      localStorage.setItem('tidemark-utc', String(isUtc.value))
    }} /> Times in UTC</label>
  </>}</Menu>
}
