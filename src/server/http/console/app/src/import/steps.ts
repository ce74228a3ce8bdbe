// Turns the lines of a file into statements and batches. The headings `# DDL`, `# DML` and `# CONTEXT-…` mean
// what they do in the shell.
import { ApiError, parseQuery } from '../api'
import { type Line, isBlankOrComment, isPoint, readLines, resemblesPoint } from './lines'
import { FileError } from './source'
import { type Statement, parseStatements } from './statements'

/** An empty `policy` means the database's default. */
export type Target = { db: string; policy: string }
export type Batch = Target & { lines: Line[] }
export type Step = Batch | Statement

/** As in the shell. The server lists up to 10,000 rejected lines of a request. */
const BATCH_LINES = 5000
/** A batch is sent early once it reaches this size, because servers limit request bodies. */
const BATCH_CHARS = 4 << 20

const HEADING = /^\s*#\s*(?:(DDL|DML)|CONTEXT-(DATABASE|RETENTION-POLICY)\s*:(.*))\s*$/i

/** Yields the steps in the order of the file. `selected` applies until the file names something else. */
export async function* readSteps(blocks: AsyncIterable<string>, selected: Target): AsyncGenerator<Step> {
  let db = selected.db
  let namedPolicy: string | undefined
  let section: 'unknown' | 'statements' | 'points' = 'unknown'
  let [lines, chars] = [[] as Line[], 0]
  function* flush() {
    if (lines.length) yield { db, policy: namedPolicy ?? (db === selected.db ? selected.policy : ''), lines }
    ;[lines, chars] = [[], 0]
  }
  for await (const group of readLines(blocks))
    for (const line of group) {
      if (section !== 'points' && line.text.trim().includes('\r') && !isPoint(line.text))
        throw new FileError("The file uses CR line endings. Convert it with tr '\\r' '\\n'.")
      if (isBlankOrComment(line.text)) {
        const [, name, context, value] = HEADING.exec(line.text) ?? []
        if (!name && !context) continue
        yield* flush()
        section = name?.toUpperCase() === 'DDL' ? 'statements' : 'points'
        if (context?.toUpperCase() === 'DATABASE') db = value.trim() || selected.db
        else if (context) namedPolicy = value.trim()
      } else if (
        section === 'points' ||
        isPoint(line.text) ||
        (section === 'unknown' && (await isInvalidPoint(line)))
      ) {
        section = 'points'
        // Send an unterminated line alone, so that it cannot consume other lines.
        if (line.isUnterminated) yield* flush()
        lines.push(line)
        chars += line.text.length
        if (line.isUnterminated || lines.length >= BATCH_LINES || chars >= BATCH_CHARS) yield* flush()
      } else {
        section = 'statements'
        yield* parseStatements(line.text)
      }
    }
  yield* flush()
}

/**
 * Tells an invalid point from a statement in the first line of a file without headings. Throws if it is
 * neither, because the file then has another format.
 */
async function isInvalidPoint({ text, number }: Line) {
  try {
    await parseQuery(text, {})
    return false
  } catch (error) {
    if (!(error instanceof ApiError && [400, 413].includes(error.status))) throw error
  }
  if (resemblesPoint(text)) return true
  let advice = ''
  if (/^\s*[{[]/.test(text)) advice = ' If the file is JSON, convert it to line protocol first.'
  else if (!text.includes('=') && /[,;\t]/.test(text)) {
    advice = ' If the file is CSV, import it with the shell: tidemark -import -format csv.'
  }
  throw new FileError(`Line ${number} is neither line protocol nor an InfluxQL statement.${advice}`)
}
