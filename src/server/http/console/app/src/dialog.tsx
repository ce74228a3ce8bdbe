// The confirmation dialog for changes. It shows the statement, which also helps users learn InfluxQL.
import { signal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect, useRef, useState } from 'preact/hooks'
import { type QueryResult, query } from './api'
import { loadDatabases, showToast } from './session'

type Confirmation = {
  title: string
  /** The statement to run, with passwords masked. */
  statement: string
  /** A name that the user must type to confirm. */
  name?: string
  /** A consequence that the statement does not show. */
  note?: string
  /** Content for a change that one statement does not describe. */
  details?: ComponentChildren
  /** The label of the button that confirms. */
  action?: string
  /** Whether the change deletes, revokes or kills something, which makes that button red. */
  isDestructive?: boolean
  resolve(isConfirmed: boolean): void
}

const pending = signal<Confirmation | null>(null)

/** Shows the dialog and resolves to whether the user confirmed. */
export const askConfirmation = (
  title: string,
  statement: string,
  more?: Omit<Confirmation, 'title' | 'statement' | 'resolve'>,
) => new Promise<boolean>(resolve => (pending.value = { title, statement, ...more, resolve }))

/** Runs a statement after confirmation and shows the outcome in a toast. Returns whether it succeeded. */
export async function confirmAndRun(
  title: string,
  statement: string,
  options: { db?: string; name?: string; note?: string; onSuccess?(result: QueryResult): unknown } = {},
): Promise<boolean> {
  const masked = statement
    .replace(/(PASSWORD(?: FOR "(?:\\.|[^"\\])*" =)?) '(?:\\.|[^'\\])*'/, "$1 '••••'")
    .replace(/(DESTINATIONS ALL '\w+:\/\/).*@/, '$1••••@')
  const isDestructive = /^(DROP|REVOKE) /.test(statement)
  const { name, note } = options
  if (!(await askConfirmation(title, masked, { name, note, isDestructive }))) return false
  try {
    const result = await query(statement, { db: options.db, skipsQueue: true })
    showToast('Statement executed')
    await loadDatabases()
    options.onSuccess?.(result)
    return true
  } catch (error) {
    showToast((error as Error).message)
    return false
  }
}

export function ConfirmDialog() {
  const confirmation = pending.value
  const dialog = useRef<HTMLDialogElement>(null)
  const [input, setInput] = useState('')
  useEffect(() => {
    setInput('')
    if (confirmation) dialog.current?.showModal()
  }, [confirmation])
  if (!confirmation) return null
  const close = (isConfirmed: boolean) => {
    pending.value = null
    confirmation.resolve(isConfirmed)
  }
  const isReady = !confirmation.name || input === confirmation.name
  return (
    <dialog ref={dialog} aria-labelledby="confirm-title" onCancel={() => close(false)}>
      <form
        onSubmit={event => {
          event.preventDefault()
          if (isReady) close(true)
        }}
      >
        <h2 id="confirm-title">{confirmation.title}</h2>
        {confirmation.note && <p class="notice">{confirmation.note}</p>}
        {confirmation.statement && <pre tabIndex={0}>{confirmation.statement}</pre>}
        {confirmation.details}
        {confirmation.name && (
          <label class="field">
            Type <b>{confirmation.name}</b> to confirm
            <input
              value={input}
              autofocus
              autocomplete="off"
              onInput={event => setInput(event.currentTarget.value)}
            />
          </label>
        )}
        <div class="bar end">
          <button type="button" class="ghost" onClick={() => close(false)}>
            Cancel
          </button>
          <button class={confirmation.isDestructive ? 'main destructive' : 'main'} disabled={!isReady}>
            {confirmation.action ?? 'Confirm'}
          </button>
        </div>
      </form>
    </dialog>
  )
}
