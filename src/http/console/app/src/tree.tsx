// Measurements with their fields and tags, beside the editor. A click on a field draws it, one on a tag splits the lines.
import { ident } from './api'
import { MEASUREMENTS_MAX, type Schema } from './schema'

type TreeProps = {
  schema: Schema
  find: string
  q: string
  isOpen: boolean
  onFind(text: string): void
  onField(measurement: string, field: string): void
  onTag(measurement: string, tag: string): void
}

const KINDS: Record<string, string> = { string: 'ab', boolean: '01' }

export function Tree({ schema, find, q, isOpen, onFind, onField, onTag }: TreeProps) {
  const measurements = Object.entries(schema.measurements)
  const wanted = find.toLowerCase()
  const shown = measurements.map(([name, { fields, tags }]) => {
    const has = (text: string) => name.toLowerCase().includes(wanted) || text.toLowerCase().includes(wanted)
    return { name, fields: Object.keys(fields).filter(has), tags: tags.filter(has), types: fields }
  }).filter(({ fields, tags }) => fields.length || tags.length)
  return <aside class={isOpen ? 'tree open' : 'tree'} aria-label="Fields">
    <input type="search" placeholder={schema.hasMore ? 'Find a measurement' : 'Find a field or tag'} aria-label="Find a field or tag" value={find}
      onInput={event => onFind(event.currentTarget.value)} />
    {shown.map(({ name, fields, tags, types }) => <details key={name} open={measurements.length < 4 || shown.length < 3}>
      <summary>{name}</summary>
      {fields.map(field => <button class="leaf" title={`Draw ${field}`} onClick={() => onField(name, field)}>
        <i class="kind" aria-hidden="true">{KINDS[types[field]] ?? '#'}</i>{field}</button>)}
      {tags.map(tag => <button class="leaf tag" title={`A line for each ${tag}`} aria-pressed={q.includes(ident(tag))} onClick={() => onTag(name, tag)}>
        <svg class="kind" viewBox="0 0 16 16" aria-hidden="true"><path d="M2 4h12M2 8h12M2 12h12" /></svg>{tag}</button>)}
    </details>)}
    {schema.hasMore && <p class="dim">The first {MEASUREMENTS_MAX}. Type to find others.</p>}
    {!shown.length && <p class="dim">{find ? 'Nothing is called so.' : 'Nothing here yet.'}</p>}
  </aside>
}
