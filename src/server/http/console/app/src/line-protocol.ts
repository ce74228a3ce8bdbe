// Validates line protocol before it is sent, so that all errors can be shown at once. The server reports only
// one kind of error per request.

export type InvalidLine = { line: number; text: string; reason: string }

const VALUE =
  /^(?:-?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?|-?\d+[iu]|t|T|true|True|TRUE|f|F|false|False|FALSE|"(?:\\[^]|[^"\\])*")$/
const ESCAPED = /\\[^]/g

/** Splits text into lines, skipping blank lines and comments. A newline inside quotes does not end a line. */
export function splitLines(text: string): { line: number; text: string }[] {
  const lines: { line: number; text: string }[] = []
  let pending = ''
  let start = 0
  text.split('\n').forEach((part, at) => {
    const joined = pending ? pending + '\n' + part : part
    if (!pending) start = at
    const isInQuotes =
      !joined.startsWith('#') && (joined.replace(ESCAPED, '').split('"').length - 1) % 2 === 1
    pending = isInQuotes ? joined : ''
    if (!isInQuotes) lines.push({ line: start + 1, text: joined.replace(/\r$/, '') })
  })
  if (pending) lines.push({ line: start + 1, text: pending })
  return lines.filter(({ text }) => text.trim() && !text.startsWith('#'))
}

/** Returns the reason why a line is invalid, or `null` if it looks valid. */
export function validateLine(line: string): string | null {
  const [head, fields, time, ...extra] = split(line.trimStart(), ' ').filter(part => part !== '')
  if (!fields) return 'missing fields; expected measurement,tag=value field=value timestamp'
  const [measurement, ...tags] = split(head, ',')
  if (!measurement) return 'missing measurement'
  for (const tag of tags) {
    const [name, value] = split(tag, '=')
    if (!name || !value) return `tag "${tag}" needs a key and a value`
  }
  for (const field of split(fields, ',')) {
    const [name, ...value] = split(field, '=')
    if (!name || !value.length || !value.join('=')) return `field "${field}" needs a key and a value`
    if (!VALUE.test(value.join('=')))
      return `invalid field value "${value.join('=')}"; strings need double quotes, and integers end with i`
  }
  if (time !== undefined && !/^-?\d+$/.test(time)) return `invalid timestamp "${time}"; expected an integer`
  return extra.length ? 'too many spaces; escape spaces in names as "\\ "' : null
}

export const invalidLines = (text: string): InvalidLine[] =>
  splitLines(text).flatMap(({ line, text }) => {
    const reason = validateLine(text)
    return reason ? [{ line, text, reason }] : []
  })

const UNIT_MS: Record<string, number> = {
  auto: 1e-6,
  ns: 1e-6,
  u: 1e-3,
  us: 1e-3,
  ms: 1,
  s: 1e3,
  m: 6e4,
  h: 36e5,
}

/**
 * Appends the timestamp `receivedAtMs`, in units of `precision`, if the line has none. The caller passes the
 * time at which the server received a rejected line, so that a retried point keeps its original time.
 */
export function withTimestamp(line: string, receivedAtMs: number, precision: string): string {
  const hasTimestamp = split(line.trim(), ' ').filter(part => part !== '').length > 2
  return hasTimestamp || !Number.isFinite(receivedAtMs)
    ? line
    : `${line.trim()} ${(BigInt(Math.floor(receivedAtMs)) * 1_000_000n) / BigInt(UNIT_MS[precision] * 1e6)}`
}

/** Splits at each separator that is neither escaped nor inside quotes. */
function split(text: string, separator: string): string[] {
  const parts = ['']
  let isQuoted = false
  for (let i = 0; i < text.length; i++) {
    if (text[i] === '\\' && i + 1 < text.length) parts[parts.length - 1] += text[i] + text[++i]
    else if (text[i] === separator && !isQuoted) parts.push('')
    else {
      if (text[i] === '"') isQuoted = !isQuoted
      parts[parts.length - 1] += text[i]
    }
  }
  return parts
}
