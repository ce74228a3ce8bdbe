// The schema browser next to the editor. Clicking a field plots it, and clicking a tag groups by it.
import { quoteIdent } from './api'
import { MEASUREMENTS_MAX, type Schema } from './schema'

type TreeProps = {
  schema: Schema
  search: string
  q: string
  isOpen: boolean
  onSearch(text: string): void
  onField(measurement: string, field: string): void
  onTag(measurement: string, tag: string): void
}

const TYPE_ICONS: Record<string, string> = { string: 'ab', boolean: '01' }

export function Tree({ schema, search, q, isOpen, onSearch, onField, onTag }: TreeProps) {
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
      {!visible.length && <p class="dim">{search ? 'No matches' : 'No measurements'}</p>}
    </aside>
  )
}
