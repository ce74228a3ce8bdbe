// Questions before something is changed. The statement stands in them: who changes things here learns InfluxQL.
import { signal } from '@preact/signals'
import { useEffect, useRef, useState } from 'preact/hooks'
import { query } from './api'
import { loadDatabases, say } from './session'

type Question = {
  title: string
  /** What will run. Passwords are shown as dots. */
  statement: string
  /** Has to be typed first. */
  name?: string
  answer(isWanted: boolean): void
}

const asked = signal<Question | null>(null)

/** Whether the user wants it. */
export const confirmed = (title: string, statement: string, name?: string) =>
  new Promise<boolean>(answer => (asked.value = { title, statement, name, answer }))

/** Asks, runs a statement that changes something, and tells how it went. */
export async function change(title: string, statement: string, more: { db?: string; name?: string; done?(): unknown } = {}): Promise<boolean> {
  const shown = statement.replace(/(PASSWORD(?: FOR "(?:\\.|[^"\\])*" =)?) '(?:\\.|[^'\\])*'/, "$1 '••••'")
  if (!(await confirmed(title, shown, more.name))) return false
  try {
    await query(statement, { db: more.db, isUrgent: true })
    say('Done')
    await loadDatabases()
    more.done?.()
    return true
  } catch (error) {
    say((error as Error).message)
    return false
  }
}

export function Questions() {
  const question = asked.value
  const dialog = useRef<HTMLDialogElement>(null)
  const [typed, setTyped] = useState('')
  useEffect(() => {
    setTyped('')
    if (question) dialog.current?.showModal()
  }, [question])
  if (!question) return null
  const close = (isWanted: boolean) => {
    asked.value = null
    question.answer(isWanted)
  }
  const isReady = !question.name || typed === question.name
  return <dialog ref={dialog} aria-labelledby="question" onCancel={() => close(false)}>
    <form onSubmit={event => { event.preventDefault(); if (isReady) close(true) }}>
      <h2 id="question">{question.title}</h2>
      <pre>{question.statement}</pre>
      {question.name && <label class="field">Type <b>{question.name}</b> to go on
        <input value={typed} autofocus autocomplete="off" onInput={event => setTyped(event.currentTarget.value)} /></label>}
      <div class="bar end">
        <button type="button" class="ghost" onClick={() => close(false)}>Cancel</button>
        <button class="main" disabled={!isReady}>Run it</button>
      </div>
    </form>
  </dialog>
}
