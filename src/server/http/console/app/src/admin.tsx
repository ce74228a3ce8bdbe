// What the sections for admins share: loading rows, and the forms and buttons that build statements.
import { useEffect, useState } from 'preact/hooks'
import { query, records } from './api'
import { canModify } from './session'

export type Row = Record<string, any>
export const queryRows = (q: string) => query(q, { skipsQueue: true }).then(records, () => [] as Row[])

/** Loads rows and returns them with a function that reloads them. */
export function useRows(fetchRows: () => Promise<Row[]>, dependencies: unknown[] = []): [Row[], () => void] {
  const [rows, setRows] = useState<Row[]>([])
  const load = () => void fetchRows().then(setRows)
  useEffect(load, dependencies)
  return [rows, load]
}

/** A form for building a statement. It is hidden in read-only mode. */
export function Form({
  label,
  children,
  onSubmit,
}: {
  label: string
  children: preact.ComponentChildren
  onSubmit(fields: Record<string, string>): Promise<boolean>
}) {
  if (!canModify.value) return null
  return (
    <form
      class="bar new"
      onSubmit={async event => {
        event.preventDefault()
        const form = event.currentTarget
        if (await onSubmit(Object.fromEntries(new FormData(form)) as Record<string, string>)) form.reset()
      }}
    >
      {children}
      <button class="ghost">{label}</button>
    </form>
  )
}

export const DropButton = ({ kind, target, onClick }: { kind: string; target: string; onClick(): void }) => (
  <button
    class="ghost bad"
    aria-label={`Drop ${kind} ${target}`}
    disabled={!canModify.value}
    onClick={onClick}
  >
    Drop {kind}
  </button>
)
