// The toolbar's database, time range and auto-refresh pickers.
import { useEffect, useState } from 'preact/hooks'
import { navigate, route } from './address'
import { isUtc, formatTimestamp } from './format'
import { Menu } from './menu'
import { PolicyPicker } from './policy-choice'
import { type Privilege, databases, loadDatabases, hasPrivilege } from './session'
import { resolveTime, parseRange } from './time-range'

const QUICK_RANGES: [string, string][] = [
  ['now-5m', '5 minutes'],
  ['now-15m', '15 minutes'],
  ['now-1h', 'hour'],
  ['now-6h', '6 hours'],
  ['now-24h', '24 hours'],
  ['now-7d', '7 days'],
  ['now-30d', '30 days'],
]

/** Returns the database in the URL, or else the first one on which the user has the privilege. */
export const selectedDatabase = (privilege: Privilege = 'READ') =>
  route.value.db || (databases.value?.find(db => hasPrivilege(privilege, db)) ?? databases.value?.[0] ?? '')

export function DatabasePicker() {
  const selected = selectedDatabase()
  const isUnknown = !databases.value?.includes(selected)
  // Another client may have created the database since the list was loaded.
  useEffect(() => void (isUnknown && loadDatabases()), [selected])
  return (
    <>
      <label class="choice">
        <span class="hidden-text">Database</span>
        <select
          value={selected}
          onChange={event => navigate({ db: event.currentTarget.value, q: '', find: '' })}
        >
          {databases.value?.map(name => (
            <option>{name}</option>
          ))}
          {isUnknown && <option>{selected}</option>}
        </select>
      </label>
      <PolicyPicker db={selected} rp={route.value.rp} onChange={rp => navigate({ db: selected, rp })} />
    </>
  )
}

const REFRESH_MS = new Map([
  ['1s', 1e3],
  ['5s', 5e3],
  ['30s', 3e4],
  ['1m', 6e4],
  ['5m', 3e5],
])

/** Returns the auto-refresh interval from the URL, or undefined if auto-refresh is off. */
export const refreshMs = () => REFRESH_MS.get(route.value.refresh)

export const RefreshPicker = () => (
  <select
    aria-label="Auto-refresh"
    value={refreshMs() ? route.value.refresh : ''}
    onChange={event => navigate({ refresh: event.currentTarget.value }, 'replace')}
  >
    <option value="">Refresh off</option>
    {[...REFRESH_MS.keys()].map(interval => (
      <option value={interval}>Every {interval}</option>
    ))}
  </select>
)

function rangeName(from: string, to: string): string {
  if (to === 'now') {
    const preset = QUICK_RANGES.find(([value]) => value === from)
    if (preset) return 'Last ' + preset[1]
    if (from.startsWith('now-')) return 'Last ' + from.slice(4)
    return `Since ${formatTimestamp(resolveTime(from)).slice(5, 16)}`
  }
  const [start, end] = [formatTimestamp(resolveTime(from)), formatTimestamp(resolveTime(to))]
  return `${start.slice(5, 16)} – ${start.slice(0, 10) === end.slice(0, 10) ? end.slice(11, 16) : end.slice(5, 16)}`
}

export function TimeRangePicker() {
  const { from, to } = route.value
  const [input, setInput] = useState('')
  const [isInvalid, setInvalid] = useState(false)
  return (
    <Menu label={rangeName(from, to)} title="Time range">
      {close => (
        <>
          <form
            onSubmit={event => {
              event.preventDefault()
              const range = parseRange(input, isUtc.value)
              setInvalid(!range)
              if (range) {
                navigate(range)
                setInput('')
                close()
              }
            }}
          >
            <label class="field">
              Custom range
              <input
                value={input}
                placeholder="90m, or 2026-12-01 to 2026-12-03 12:00"
                aria-invalid={isInvalid}
                onInput={event => setInput(event.currentTarget.value)}
              />
            </label>
            {isInvalid && (
              <p class="error" role="alert">
                Enter a duration (1h30m, 3 months), or a range (YYYY-MM-DD HH:MM to YYYY-MM-DD HH:MM) that
                ends after it starts.
              </p>
            )}
          </form>
          {QUICK_RANGES.map(([value, name]) => (
            <button
              class="pick"
              aria-pressed={from === value && to === 'now'}
              onClick={() => {
                navigate({ from: value, to: 'now' })
                close()
              }}
            >
              Last {name}
            </button>
          ))}
          <label class="tick">
            <input
              type="checkbox"
              checked={isUtc.value}
              onChange={event => {
                isUtc.value = event.currentTarget.checked
                localStorage.setItem('tidemark-utc', String(isUtc.value))
              }}
            />{' '}
            Use UTC
          </label>
        </>
      )}
    </Menu>
  )
}
