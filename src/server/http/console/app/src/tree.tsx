// The schema browser next to the editor. Clicking a field plots it, and clicking a tag groups by it.
import { useEffect, useState } from 'preact/hooks'
import { quoteIdent } from './api'
import { MEASUREMENTS_MAX, type Schema, schema as loadSchema } from './schema'

const SEARCH_DEBOUNCE_MS = 250
const NO_SCHEMA: Schema = { measurements: {}, hasMore: false }

type SchemaStatus = 'loading' | 'loaded' | Error
type Loaded = { db: string; rp: string; search: string; schema: Schema; error?: Error }

/** Returns the schema of a retention policy, the status of its request, and a function that retries it. */
export function useSchema(db: string, rp: string, search: string): [Schema, SchemaStatus, () => void] {
  const [last, setLast] = useState<Loaded | null>(null)
  const loaded = last?.db === db && last.rp === rp ? last : null
  // The whole schema is filtered locally, without a request.
  const isWhole = loaded && !loaded.error && !loaded.search && !loaded.schema.hasMore
  const isLoading = Boolean(db) && !isWhole && loaded?.search !== search
  useEffect(() => {
    if (!isLoading) return
    let isCurrent = true
    const show = (schema: Schema, error?: Error) => isCurrent && setLast({ db, rp, search, schema, error })
    const timer = setTimeout(
      () => loadSchema(db, rp, search).then(show, error => show(NO_SCHEMA, error)),
      search ? SEARCH_DEBOUNCE_MS : 0,
    )
    return () => {
      isCurrent = false
      clearTimeout(timer)
    }
  }, [db, rp, search, isLoading])
  const status = isLoading ? 'loading' : (loaded?.error ?? 'loaded')
  return [loaded?.schema ?? NO_SCHEMA, status, () => setLast(null)]
}

type TreeProps = {
  schema: Schema
  status: SchemaStatus
  search: string
  q: string
  isOpen: boolean
  onRetry(): void
  onSearch(text: string): void
  onField(measurement: string, field: string): void
  onTag(measurement: string, tag: string): void
}

const TYPE_ICONS: Record<string, string> = { string: 'ab', boolean: '01' }

export function Tree({ schema, status, search, q, isOpen, onRetry, onSearch, onField, onTag }: TreeProps) {
  const measurements = Object.entries(schema.measurements)
  const needle = search.toLowerCase()
  const visible = measurements
    .map(([name, { fields, tags }]) => {
      const matches = (text: string) =>
        name.toLowerCase().includes(needle) || text.toLowerCase().includes(needle)
      return { name, fields: Object.keys(fields).filter(matches), tags: tags.filter(matches), types: fields }
    })
    .filter(({ fields, tags }) => fields.length || tags.length)
  return (
    <aside class={isOpen ? 'tree open' : 'tree'} aria-label="Fields">
      <input
        type="search"
        placeholder={schema.hasMore ? 'Search measurements' : 'Search fields and tags'}
        aria-label="Search fields and tags"
        value={search}
        onInput={event => onSearch(event.currentTarget.value)}
      />
      {visible.map(({ name, fields, tags, types }) => (
        <details key={name} open={measurements.length < 4 || visible.length < 3}>
          <summary>{name}</summary>
          {fields.map(field => (
            <button class="leaf" title={`Plot ${field}`} onClick={() => onField(name, field)}>
              <i class="kind" aria-hidden="true">
                {TYPE_ICONS[types[field]] ?? '#'}
              </i>
              {field}
            </button>
          ))}
          {tags.map(tag => (
            <button
              class="leaf tag"
              title={`Group by ${tag}`}
              aria-pressed={q.includes(quoteIdent(tag))}
              onClick={() => onTag(name, tag)}
            >
              <svg class="kind" viewBox="0 0 16 16" aria-hidden="true">
                <path d="M2 4h12M2 8h12M2 12h12" />
              </svg>
              {tag}
            </button>
          ))}
        </details>
      ))}
      {schema.hasMore && (
        <p class="dim">Showing the first {MEASUREMENTS_MAX} measurements. Search to find others.</p>
      )}
      {status instanceof Error ? (
        <p class="bad">
          Failed to load measurements: {status.message}{' '}
          <button class="link" onClick={onRetry}>
            Retry
          </button>
        </p>
      ) : (
        !visible.length && (
          <p class="dim">{status === 'loading' ? 'Loading…' : search ? 'No matches' : 'No measurements'}</p>
        )
      )}
    </aside>
  )
}
