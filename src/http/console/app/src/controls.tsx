// What stands above most pages: which database, and which time.
import { useEffect, useState } from 'preact/hooks'
import { go, instant, route, typedRange } from './address'
import { isUtc, stamp } from './format'
import { Menu } from './menu'
import { databases, loadDatabases } from './session'

const LAST: [string, string][] = [
  ['now-5m', '5 minutes'], ['now-15m', '15 minutes'], ['now-1h', 'hour'], ['now-6h', '6 hours'], ['now-24h', '24 hours'], ['now-7d', '7 days'], ['now-30d', '30 days'],
]

/** The database of the address, or the first there is. */
export const chosenDatabase = () => route.value.db || (databases.value?.[0] ?? '')

export function DatabaseChoice() {
  const chosen = chosenDatabase()
  const isNew = !databases.value?.includes(chosen)
  // Somebody else may have made it.
  useEffect(() => void (isNew && loadDatabases()), [chosen])
  return <label class="choice"><span class="hidden-text">Database</span>
    <select value={chosen} onChange={event => go({ db: event.currentTarget.value, q: '', find: '' })}>
      {databases.value?.map(name => <option>{name}</option>)}
      {isNew && <option>{chosen}</option>}
    </select>
  </label>
}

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
      const range = typedRange(typed)
      setWrong(!range)
      if (range) {
        go(range)
        setTyped('')
        close()
      }
    }}>
      <label class="field">Any time<input value={typed} placeholder="90m, or 2026-12-01 to 2026-12-03 12:00" aria-invalid={isWrong}
        onInput={event => setTyped(event.currentTarget.value)} /></label>
      {isWrong && <p class="error" role="alert">Neither a length such as 90m nor two times.</p>}
    </form>
    {LAST.map(([value, name]) => <button class="pick" aria-pressed={from === value && to === 'now'} onClick={() => { go({ from: value, to: 'now' }); close() }}>Last {name}</button>)}
    <label class="tick"><input type="checkbox" checked={isUtc.value} onChange={event => {
      isUtc.value = event.currentTarget.checked
      localStorage.setItem('tidemark-utc', String(isUtc.value))
    }} /> Times in UTC</label>
  </>}</Menu>
}
