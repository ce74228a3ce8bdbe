// Carries out a plan: runs the statements and writes the batches, one at a time and in the order of the file.
// A line is sent again only if that cannot change the result.
import { responseError, send } from '../api'
import type { Plan } from './plan'
import { readText } from './source'
import { type Statement, StatementRunner } from './statements'
import { type Batch, readSteps } from './steps'

/** The limits on retries while the server is overloaded, as in the shell. */
const ATTEMPTS_MAX = 12
const BACKOFF_MIN_MS = 250
const BACKOFF_MAX_MS = 10_000
/** Reasons quote names, so there can be one for each line. Those beyond this number are counted together. */
const REASONS_MAX = 20
const ENDS_WITH_TIMESTAMP = / -?\d+ *$/

/** The error body of `/write` with `report=true`. A proxy or an older node sends neither field. */
type WriteReport = { rejected?: { error: string; lines: number[] }[]; may_be_stored?: boolean }

export class Import {
  written = 0
  /** For each reason, the number of rejected lines and the first of them. */
  rejected = new Map<string, { count: number; line: number }>()
  /** The lines of batches that were rejected without a list. Any of them may have been written. */
  unconfirmed = { count: 0, reason: '' }
  /** The statements that were skipped or failed. */
  notes: { kind: 'skipped' | 'failed'; text: string; reason: string }[] = []
  private runner = new StatementRunner('execute')

  constructor(
    private plan: Plan,
    private precision: string,
  ) {}

  /** Throws at the first error that is not about a line, its destination or a statement. */
  async run(onProgress: (bytesRead: number) => void) {
    const { file, selected, creations } = this.plan
    for (const statement of creations) await this.runStatement(statement)
    let bytesRead = 0
    const blocks = readText(file, bytes => (bytesRead = bytes))
    for await (const step of readSteps(blocks, selected)) {
      if ('lines' in step) await this.write(step)
      else await this.runStatement(step)
      onProgress(bytesRead)
    }
  }

  private async runStatement(statement: Statement) {
    const outcome = await this.runner.run(statement)
    if (outcome.kind !== 'succeeded') this.notes.push({ ...outcome, text: statement.text })
  }

  private async write(batch: Batch): Promise<void> {
    const { db, policy, lines } = batch
    const stop = (reason: string, mayBeStored: boolean) => {
      const doubt = mayBeStored ? ` Lines up to ${lines.at(-1)!.number} may have been written.` : ''
      return new Error(
        `The import stopped at line ${lines[0].number}: ${reason.replace(/\.?$/, '.')}${doubt}`,
      )
    }
    const target = { db, rp: policy, precision: this.precision, unsigned: 'true', report: 'true' }
    const request = { method: 'POST', body: lines.map(line => line.text).join('\n') }
    let mayBeStored = false
    for (let attempt = 1; ; attempt++) {
      const response = await send('write?' + new URLSearchParams(target), request).catch(error => {
        throw stop(error.message, true)
      })
      if (response.ok) return void (this.written += lines.length)
      const { status, headers } = response
      const report: WriteReport = await response
        .clone()
        .json()
        .catch(() => ({}))
      const { message } = await responseError(response)
      // The lines for other databases and policies can still be written.
      if ([403, 404].includes(status) || message.startsWith('retention policy not found'))
        return this.reject(message, lines.length, lines[0].number)
      if (status === 400) return this.countRejected(batch, report, message)
      if (status === 413 && lines.length === 1) return this.reject(message, 1, lines[0].number)
      mayBeStored ||= report.may_be_stored ?? (status === 413 || status >= 500)
      // A point without a timestamp would get a new one on each attempt.
      if (mayBeStored && !lines.every(({ text }) => ENDS_WITH_TIMESTAMP.test(text))) throw stop(message, true)
      if (status === 413) {
        const half = lines.length >> 1
        await this.write({ ...batch, lines: lines.slice(0, half) })
        return this.write({ ...batch, lines: lines.slice(half) })
      }
      if (![429, 503].includes(status) || attempt === ATTEMPTS_MAX) throw stop(message, mayBeStored)
      const waitMs = 1000 * Number(headers.get('Retry-After')) || BACKOFF_MIN_MS * 2 ** (attempt - 1)
      await new Promise(resolve => setTimeout(resolve, Math.min(waitMs, BACKOFF_MAX_MS)))
    }
  }

  private countRejected({ lines }: Batch, { rejected }: WriteReport, message: string) {
    if (!rejected) {
      this.unconfirmed.count += lines.length
      this.unconfirmed.reason ||= message.split('\n', 1)[0]
      return
    }
    // The server numbers the physical lines of the request.
    const numbers = lines.flatMap(({ text, number }) => text.split('\n').map(() => number))
    this.written += lines.length
    for (const { error, lines: positions } of rejected) {
      this.written -= positions.length
      this.reject(error, positions.length, numbers[positions[0] - 1])
    }
  }

  private reject(reason: string, count: number, line: number) {
    const key = this.rejected.has(reason) || this.rejected.size < REASONS_MAX ? reason : 'other reasons'
    const earlier = this.rejected.get(key) ?? { count: 0, line }
    this.rejected.set(key, { ...earlier, count: earlier.count + count })
  }
}
