// Splits text into logical lines as the shell does. A string field can span several physical lines.
//
// An unterminated quote must not consume the rest of the file. Several physical lines are therefore joined
// only if they form a point, or their quotes enclose whole field values, so that the text of an invalid point
// is not taken for points. Otherwise the first one is returned alone.

export type Line = {
  /** The line without its terminator and leading byte order marks. */
  text: string
  /** The number of its first physical line. */
  number: number
  /** Whether it has an open quote or a trailing backslash, so that no line may follow it in a request. */
  isUnterminated: boolean
  /** Set if the text ends within this line. */
  lacksLineBreak?: true
}

/**
 * The longest line that spans physical lines, as in the shell. Reading stays this far ahead of splitting, so
 * the result does not depend on where a block ends.
 */
const JOINED_CHARS_MAX = 4 << 20

const MEASUREMENT = String.raw`(?:\\+[^\\]|[^\\, \n])+`
const TAG = String.raw`,(?:\\+[^\\]|[^\\,= \n])+==?(?:\\+[^\\]|[^\\,= \n])*`
const STRING = String.raw`"[^"\\]*(?:\\[^][^"\\]*)*"`
const NUMBER = String.raw`-?[\d.]+(?:[eE][+-]?\d+|[iu])?`
const BOOLEAN = '[tT](?:rue)?|TRUE|[fF](?:alse)?|FALSE'
const FIELD = String.raw`(?:\\[^]|[^\\,= \n])+=(?:${STRING}|${NUMBER}|${BOOLEAN})`
/** Matches one point up to the end of its line, and captures the timestamp. It does not check ranges. */
const POINT = new RegExp(
  String.raw`[ \t]*${MEASUREMENT}(?:${TAG})* [ \t]*${FIELD}(?:,${FIELD})*(?: [ \t]*(-?\d+))? *(?=\r*(?:\n|$))`,
  'y',
)

/** Matches a line, valid or not, in which each quote after the series key starts or ends a field value. */
const PAIRED_QUOTES = new RegExp(
  String.raw`[ \t]*(?![ \t])(?:\\[^\n]|[^\\ \n])+ (?:=${STRING}(?![^, \r\n])|\\[^\n]|[^"\\\n])*?(?=\r*(?:\n|$))`,
  'y',
)

function match(pattern: RegExp, text: string, at = 0) {
  pattern.lastIndex = at
  return pattern.exec(text)
}

export const isPoint = (text: string) => match(POINT, text) !== null
/** Returns whether a line starts like a point, valid or not: with a series key, a field key and a value. */
export const resemblesPoint = (text: string) => /^\s*\S+\s+[^\s=",]+=\S/.test(text.replaceAll('\\ ', '_'))
export const timestampOf = (text: string): string | undefined => match(POINT, text)?.[1]
export const isBlankOrComment = (text: string) => /^[ \t\r\f]*(?:#|$)/.test(text)

/** Returns whether the server would read past the end of a physical line. See its `LineEndScanner`. */
function isOpen(line: string): boolean {
  if (!line.includes('"') && !line.endsWith('\\')) return false
  let [isInFields, isQuoted, equals, commas] = [false, false, 0, 0]
  for (let at = 0; at < line.length; at++) {
    const char = line[at]
    if (char === '\\' && ++at === line.length) return true
    if (char === ' ') isInFields = true
    else if (char === '"' && equals > commas) isQuoted = !isQuoted
    else if (char === '=' && isInFields && !isQuoted) equals++
    else if (char === ',' && isInFields && !isQuoted) commas++
  }
  return isQuoted
}

/** Returns an invalid point with paired quotes. A quote in a valid point of its own does not close it. */
function invalidPoint(text: string, at: number): string | undefined {
  const point = match(PAIRED_QUOTES, text, at)?.[0]
  return point === undefined || isPoint(point.slice(point.lastIndexOf('\n') + 1)) ? undefined : point
}

/** Yields the lines of a text in groups, which is faster than one promise per line. */
export async function* readLines(blocks: AsyncIterable<string>): AsyncGenerator<Line[]> {
  let [pending, number] = ['', 1]
  /** Takes the lines that start before `limit`. */
  const take = (limit: number) => {
    const lines: Line[] = []
    let at = 0
    while (at < limit) {
      // Concatenated files may each start with a byte order mark.
      while (pending[at] === '\ufeff') at++
      let end = endOfPhysicalLine(pending, at)
      const line: Line = { text: pending.slice(at, end), number: number++, isUnterminated: false }
      while (line.text.endsWith('\r')) line.text = line.text.slice(0, -1)
      if (!isBlankOrComment(line.text) && isOpen(line.text)) {
        const point = match(POINT, pending, at)?.[0] ?? invalidPoint(pending, at)
        if (point?.includes('\n') && point.length <= JOINED_CHARS_MAX) {
          line.text = point
          number += point.split('\n').length - 1
          end = endOfPhysicalLine(pending, at + point.length)
        }
        line.isUnterminated = isOpen(line.text)
      }
      if (end === pending.length) line.lacksLineBreak = true
      lines.push(line)
      at = end + 1
    }
    pending = pending.slice(at)
    return lines
  }
  for await (const block of blocks) {
    pending += block
    if (pending.length > 2 * JOINED_CHARS_MAX) yield take(pending.length - JOINED_CHARS_MAX)
  }
  yield take(pending.length)
}

function endOfPhysicalLine(text: string, at: number) {
  const newline = text.indexOf('\n', at)
  return newline < 0 ? text.length : newline
}
