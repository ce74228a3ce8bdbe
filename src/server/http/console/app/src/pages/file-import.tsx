// The file import on the Write page. It checks the whole file, shows what it will do, and only then writes.
import { signal } from '@preact/signals'
import { useState } from 'preact/hooks'
import { navigate } from '../address'
import { askConfirmation } from '../dialog'
import { countOf, formatBytes, formatCount, formatTimestamp } from '../format'
import type { Line } from '../import/lines'
import { type Plan, planImport } from '../import/plan'
import { Import } from '../import/run'
import { FileError } from '../import/source'
import type { Target } from '../import/steps'
import { PrecisionPicker, timestampMs } from '../precision'
import { clearSchemaCache } from '../schema'
import { loadDatabases, session, showToast } from '../session'

/** About as much of a line as the dialog shows without scrolling. */
const LINE_CHARS_SHOWN = 300

type Status = {
  file: File
  phase: 'checking' | 'writing' | 'done' | 'failed'
  bytesRead: number
  /** Set once writing has started. */
  result?: Import
  error?: string
  /** A shell command that can import a file that was refused. */
  command?: string
}

// Import state is global because the onboarding page unmounts as soon as a database exists.
const status = signal<Status | null>(null)
const precision = signal('ns')

const isRunning = () => status.value?.phase === 'checking' || status.value?.phase === 'writing'
const update = (change: Partial<Status>) => void (status.value = { ...status.value!, ...change })

async function importFile(file: File, selected: Target, isOnboarding?: boolean) {
  if (isRunning()) return showToast('Another import is running')
  status.value = { file, phase: 'checking', bytesRead: 0 }
  const onProgress = (bytesRead: number) => update({ bytesRead })
  let problem = ''
  try {
    const plan = await planImport(file, selected, Boolean(session.value?.admin), onProgress)
    if (!(await confirmPlan(plan, isOnboarding))) return void (status.value = null)
    const result = new Import(plan, precision.value)
    update({ phase: 'writing', bytesRead: 0, result })
    await result.run(onProgress)
    update({ phase: 'done' })
    if (result.rejected.size || result.unconfirmed.count) problem = `${file.name} has rejected lines`
    else if (result.notes.some(({ kind }) => kind === 'failed'))
      problem = `${file.name} has failed statements`
  } catch (error) {
    const flags = error instanceof FileError && error.shellFlags
    const command = flags ? shellCommand(file, selected, flags) : undefined
    update({ phase: 'failed', error: (error as Error).message, command })
    problem = `Failed to import ${file.name}`
  }
  // The Write page has the details.
  if (problem && isOnboarding) navigate({ page: 'write' })
  clearSchemaCache()
  await loadDatabases()
  showToast(problem || `Imported ${file.name}`)
}

function shellCommand(file: File, { db, policy }: Target, flags: string[]): string {
  const quote = (word: string) => (/^[\w.:-]+$/.test(word) ? word : `'${word.replace(/'/g, "'\\''")}'`)
  const isTls = location.protocol === 'https:'
  const prefix = new URL('..', location.href).pathname.slice(1, -1)
  const user = session.value?.user
  const words = [
    ['tidemark', '-host', location.hostname, '-port', location.port || (isTls ? '443' : '80')],
    isTls ? ['-ssl'] : [],
    prefix ? ['-path-prefix', prefix] : [],
    user ? ['-username', user, '-password', ''] : [],
    ['-import', '-path', file.name, '-precision', 'ns', ...flags],
    // If the file names another database, the shell refuses it and explains the choices.
    db ? ['-database', db] : [],
  ]
  const policyNote =
    policy && `# First add this line above the points: # CONTEXT-RETENTION-POLICY:${policy}\n`
  return policyNote + words.flat().map(quote).join(' ')
}

function confirmPlan(plan: Plan, isOnboarding?: boolean): Promise<boolean> {
  precision.value = 'ns'
  const written = [...new Set(plan.destinations.map(({ db }) => db))]
  const named = new Set([...written, ...plan.statements.flatMap(({ database }) => database ?? [])])
  // During onboarding, the selected name is only a suggestion for the sample.
  const others = isOnboarding || !plan.selected.db ? [] : [...named].filter(db => db !== plan.selected.db)
  const place = written.length === 1 ? written[0] : countOf(written.length, 'database')
  return askConfirmation(`Import ${plan.file.name}?`, '', {
    details: <PlanDetails plan={plan} otherDatabases={others} />,
    action: written.length ? `Import into ${place}` : 'Run the statements',
  })
}

function PlanDetails({ plan, otherDatabases }: { plan: Plan; otherDatabases: string[] }) {
  const { selected, destinations, statements, timestamp, doubtfulLine } = plan
  const executed = statements.flatMap(({ text, withoutDefault, outcome }) =>
    outcome.kind === 'succeeded' ? [text] : outcome.ranWithoutDefault ? [withoutDefault!] : [],
  )
  const omitted = statements.flatMap(({ text, policy, outcome }) =>
    outcome.kind === 'succeeded'
      ? []
      : `${outcome.ranWithoutDefault ? `DEFAULT for ${policy}` : text}\n  -- ${outcome.reason}`,
  )
  return (
    <div class="plan">
      {otherDatabases.length > 0 && (
        <p class="notice">
          You selected <b>{selected.db}</b>, but the file names <b>{otherDatabases.join(', ')}</b>. To import
          it under another name, use <code>tidemark -import -newdb</code>.
        </p>
      )}
      {statements.some(({ text }) => /^(?:DROP|DELETE)\b/i.test(text)) && (
        <p class="error">The file has DROP or DELETE statements, which cannot be undone.</p>
      )}
      {doubtfulLine && <CutOffNotice line={doubtfulLine} />}
      <ul tabIndex={0}>
        {destinations.map(({ db, policy, lines }) => (
          <li>
            {countOf(lines, 'line')} to <b>{db}</b>, {policy ? <>policy {policy}</> : 'default policy'}
          </li>
        ))}
      </ul>
      <Listing title="Statements to run" entries={executed} />
      <Listing title="Skipped" entries={omitted} />
      {timestamp && <PrecisionChoice timestamp={timestamp} />}
    </div>
  )
}

/** Shows only the end of a long line, because that is where it would be cut. */
const CutOffNotice = ({ line: { text, number } }: { line: Line }) => (
  <div class="notice">
    <b>The file may be cut off.</b> Its last line, line {number}, has no line break. If the line is
    incomplete, it can be written with a wrong time or value. Check it before you import:
    <pre tabIndex={0}>{text.length > LINE_CHARS_SHOWN ? '…' + text.slice(-LINE_CHARS_SHOWN) : text}</pre>
  </div>
)

const Listing = ({ title, entries }: { title: string; entries: string[] }) =>
  entries.length ? (
    <>
      <b>{title}</b>
      <pre tabIndex={0}>{entries.join('\n')}</pre>
    </>
  ) : null

function PrecisionChoice({ timestamp }: { timestamp: string }) {
  const ms = timestampMs(timestamp, precision.value)
  const isDoubtful = ms === null || new Date(ms).getUTCFullYear() === 1970
  return (
    <>
      <PrecisionPicker value={precision.value} onChange={value => (precision.value = value)} />
      <p class={isDoubtful ? 'notice' : ''} aria-live="polite">
        The first timestamp, {timestamp}, is {ms === null ? 'out of range' : formatTimestamp(Math.round(ms))}.
        {isDoubtful && ' Check the precision.'}
      </p>
    </>
  )
}

export function FileImport({ db, policy, isOnboarding }: Target & { isOnboarding?: boolean }) {
  const [isDragOver, setDragOver] = useState(false)
  const start = (file?: File) => file && importFile(file, { db, policy }, isOnboarding)
  const { file, phase, bytesRead, result, error, command } = status.value ?? {}
  return (
    <>
      <label
        class={isDragOver ? 'drop over' : 'drop'}
        onDragOver={event => {
          event.preventDefault()
          setDragOver(true)
        }}
        onDragLeave={() => setDragOver(false)}
        onDrop={event => {
          event.preventDefault()
          setDragOver(false)
          start(event.dataTransfer?.files[0])
        }}
      >
        <input
          type="file"
          class="hidden-text"
          onChange={({ currentTarget: input }) => {
            start(input.files?.[0])
            // Otherwise, choosing the same file again would not be a change.
            input.value = ''
          }}
        />
        <b>Drop a line protocol file here</b> or click to browse. InfluxDB exports and gzip are supported.
        {file && (result || !error) && (
          <>
            <progress max={file.size} value={bytesRead} aria-label={file.name} />
            <span role="status">
              {result?.unconfirmed.count ? 'At least ' : ''}
              {result ? `${countOf(result.written, 'line')} written` : 'Checking'}, {formatBytes(bytesRead)}{' '}
              of {formatBytes(file.size)}
              {phase === 'done' && ', done'}
            </span>
          </>
        )}
      </label>
      {error && (
        <p class="error" role="alert">
          {!result && `Nothing was imported from ${file!.name}. `}
          {error}
        </p>
      )}
      {command && (
        <pre class="command" tabIndex={0}>
          {command}
        </pre>
      )}
      {result && <Problems {...result} />}
    </>
  )
}

function Problems({ rejected, unconfirmed, notes }: Pick<Import, 'rejected' | 'unconfirmed' | 'notes'>) {
  const total = [...rejected.values()].reduce((sum, { count }) => sum + count, 0)
  return (
    <>
      {total > 0 && (
        <div class="notice">
          <b>{countOf(total, 'line')} rejected</b>
          <ul>
            {[...rejected].map(([reason, { count, line }]) => (
              <li>
                {formatCount(count)} × {reason} (first at line {line})
              </li>
            ))}
          </ul>
        </div>
      )}
      {unconfirmed.count > 0 && (
        <p class="notice">
          <b>Up to {countOf(unconfirmed.count, total ? 'more line' : 'line')} rejected.</b> The server did not
          say which: {unconfirmed.reason}
        </p>
      )}
      {notes.length > 0 && (
        <div class="notice">
          <b>Statements that were skipped or failed</b>
          <ul>
            {notes.map(({ kind, text, reason }) => (
              <li>
                <code>{text}</code> {kind === 'failed' ? 'failed:' : 'skipped:'} {reason}
              </li>
            ))}
          </ul>
        </div>
      )}
    </>
  )
}
