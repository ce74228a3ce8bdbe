// Lines before they are sent: the server tells of several kinds of bad lines only one.

export type BadLine = { line: number; text: string; reason: string }

const VALUE = /^(?:-?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?|-?\d+[iu]|t|T|true|True|TRUE|f|F|false|False|FALSE|"(?:\\[^]|[^"\\])*")$/
const ESCAPED = /\\[^]/g

/** Lines of a text; one inside quotes goes on. */
export function linesOfText(text: string): { line: number; text: string }[] {
  const lines: { line: number; text: string }[] = []
  let open = ''
  let start = 0
  text.split('\n').forEach((part, at) => {
    const whole = open ? open + '\n' + part : part
    if (!open) start = at
    const isOpen = !whole.startsWith('#') && (whole.replace(ESCAPED, '').split('"').length - 1) % 2 === 1
    open = isOpen ? whole : ''
    if (!isOpen) lines.push({ line: start + 1, text: whole.replace(/\r$/, '') })
  })
  if (open) lines.push({ line: start + 1, text: open })
  return lines.filter(({ text }) => text.trim() && !text.startsWith('#'))
}

/** Why a line is no point; `null`: it looks like one. */
export function problemOf(line: string): string | null {
  const [head, fields, time, ...more] = split(line.trimStart(), ' ').filter(part => part !== '')
  if (!fields) return 'no fields: a line is measurement,tag=value field=value time'
  const [measurement, ...tags] = split(head, ',')
  if (!measurement) return 'no measurement before the comma'
  for (const tag of tags) {
    const [name, value] = split(tag, '=')
    if (!name || !value) return `tag "${tag}" needs a name and a value`
  }
  for (const field of split(fields, ',')) {
    const [name, ...value] = split(field, '=')
    if (!name || !value.length || !value.join('=')) return `field "${field}" needs a name and a value`
    if (!VALUE.test(value.join('='))) return `"${value.join('=')}" is no value: a text stands in double quotes, an integer ends with i`
  }
  if (time !== undefined && !/^-?\d+$/.test(time)) return `"${time}" is no time: it is a whole number`
  return more.length ? 'too many spaces: in names they are written "\\ "' : null
}

export const badLines = (text: string): BadLine[] =>
  linesOfText(text).flatMap(({ line, text }) => {
    const reason = problemOf(text)
    return reason ? [{ line, text, reason }] : []
  })

const UNIT_MS: Record<string, number> = { ns: 1e-6, u: 1e-3, us: 1e-3, ms: 1, s: 1e3, m: 6e4, h: 36e5 }

/** A line that came without a time gets that of its coming, or it would become a point of now. */
export function withTime(line: string, ms: number, precision: string): string {
  const isTimed = split(line.trim(), ' ').filter(part => part !== '').length > 2
  return isTimed || !Number.isFinite(ms) ? line : `${line.trim()} ${BigInt(Math.floor(ms)) * 1_000_000n / BigInt(UNIT_MS[precision] * 1e6)}`
}

/** Cuts at a character that is neither escaped nor inside quotes. */
function split(text: string, at: string): string[] {
  const parts = ['']
  let isQuoted = false
  for (let i = 0; i < text.length; i++) {
    if (text[i] === '\\' && i + 1 < text.length) parts[parts.length - 1] += text[i] + text[++i]
    else if (text[i] === at && !isQuoted) parts.push('')
    else {
      if (text[i] === '"') isQuoted = !isQuoted
      parts[parts.length - 1] += text[i]
    }
  }
  return parts
}
