// InfluxQL syntax highlighting and autocompletion for the editor.
import type { Completion, CompletionContext, CompletionResult } from '@codemirror/autocomplete'
import { StreamLanguage } from '@codemirror/language'
import { tags } from '@lezer/highlight'
import type { EditorView } from '@codemirror/view'
import { queryColumn, quoteIdent, quoteString } from './api'
import { countOf } from './format'
import type { Schema } from './schema'

const KEYWORDS = (
  'SELECT FROM WHERE GROUP BY ORDER LIMIT OFFSET SLIMIT SOFFSET FILL AND OR AS INTO DESC ASC SHOW DATABASES MEASUREMENTS SERIES CARDINALITY ' +
  'EXACT TAG FIELD KEYS VALUES WITH KEY IN RETENTION POLICIES POLICY ON CREATE DATABASE DROP DELETE ALTER DURATION REPLICATION DEFAULT QUERIES ' +
  'KILL QUERY USERS USER PASSWORD GRANT REVOKE ALL PRIVILEGES CONTINUOUS SUBSCRIPTIONS STATS DIAGNOSTICS SHARDS SERVERS EXPLAIN ANALYZE ' +
  'ESTIMATE BEGIN END TIME HAVING NOT CASE WHEN THEN ELSE RENAME TO FUTURE PAST SORDER IS NULL ' +
  'SUBSCRIPTION DESTINATIONS DURABLE BACKLOG'
).split(' ')

const FUNCTIONS: Record<string, string> = {
  mean: 'average',
  sum: 'sum of values',
  count: 'number of values',
  min: 'smallest',
  max: 'largest',
  median: '50th percentile',
  percentile: '(field, N)',
  first: 'oldest',
  last: 'newest',
  spread: 'max − min',
  stddev: 'standard deviation',
  mode: 'most frequent',
  distinct: 'unique values',
  sum_hll: 'sketch of unique values',
  merge_hll: 'union of sketches',
  count_hll: 'unique values in a sketch',
  top: '(field, N)',
  bottom: '(field, N)',
  derivative: 'rate of change',
  difference: 'change between rows',
  non_negative_derivative: 'rate of a counter',
  cumulative_sum: 'running total',
  moving_average: '(field, N)',
  integral: 'area under the curve',
  elapsed: 'time between rows',
  lag: 'previous value',
  increase: 'growth of a counter',
  rate: 'growth of a counter per second',
  time_weighted_mean: 'average over time',
  time_weighted_sum: '(field, 1h)',
  date_part: "('dow', time)",
  date_trunc: "('month', now())",
  shift: '(aggregate, 1w)',
  total: 'sum over all series',
  time_of: 'time of a selected point',
  now: 'current time',
  cast: '(value AS type)',
  coalesce: 'first value that is not null',
  floor: 'round down',
  holt_winters: 'forecast',
}

const PARAMETERS: [string, string][] = [
  ['$from', 'start of the time range'],
  ['$to', 'end of the time range'],
  ['$step', 'automatic GROUP BY interval'],
  ['$timeFilter', 'time range condition (Grafana)'],
]

/** The places where only a few words can follow, by the text before them. */
const FIXED_OPERANDS: [RegExp, string[]][] = [
  [/\bcast\s*\((?:[^()]|\([^()]*\))*\sas\s+$/i, ['float', 'integer', 'unsigned', 'string', 'boolean']],
  [/\bdate_trunc\s*\(\s*$/i, 'year quarter month week day hour minute second'.split(' ').map(quoteString)],
  [/\(\*\)\s+as\s+$/i, ['*']],
]

/** Matches the text before a slash that starts a regex rather than a division. */
const BEFORE_REGEX = /(?:^|[~,(.=]|\b(?:select|from|by))\s*$/i

const keywords = new Set(KEYWORDS)

export const influxql = StreamLanguage.define({
  token(stream) {
    if (stream.eatSpace()) return null
    if (stream.match('--')) {
      stream.skipToEnd()
      return 'comment'
    }
    if (stream.match(/^\/\*.*?\*\//)) return 'comment'
    if (stream.match(/^"(?:\\.|[^"\\])*"?/)) return 'variableName'
    if (stream.match(/^'(?:\\.|[^'\\])*'?/)) return 'string'
    if (stream.match(/^\$\w+/)) return 'parameter'
    const startsRegex = stream.peek() === '/' && BEFORE_REGEX.test(stream.string.slice(0, stream.pos))
    if (startsRegex && stream.match(/^\/(?:\\.|[^/\\])+\//)) return 'string'
    if (stream.match(/^\d+(?:\.\d+)?(?:ns|us|µ|u|ms|mo|s|m|h|d|w|y)?/)) return 'number'
    const word = stream.match(/^[A-Za-z_]\w*/) as RegExpMatchArray | null
    if (!word) {
      stream.next()
      return 'operator'
    }
    if (keywords.has(word[0].toUpperCase())) return 'keyword'
    return word[0].toLowerCase() in FUNCTIONS && stream.peek() === '(' ? 'atom' : 'variableName'
  },
  tokenTable: { parameter: tags.special(tags.variableName) },
})

const quoteIfNeeded = (name: string) =>
  /^[A-Za-z_]\w*$/.test(name) && !keywords.has(name.toUpperCase()) ? name : quoteIdent(name)

/** Inserts a value, replacing the closing quote if the editor has already added one. */
function insertValue(view: EditorView, completion: Completion, from: number, to: number) {
  const end = view.state.sliceDoc(to, to + 1) === "'" ? to + 1 : to
  view.dispatch({
    changes: { from, to: end, insert: completion.label },
    selection: { anchor: from + completion.label.length },
    userEvent: 'input.complete',
  })
}

/**
 * Returns the completions at the cursor. If no word has been started, keywords are suggested only on
 * Ctrl+Space. Otherwise Enter would accept a suggestion instead of inserting a newline.
 */
export async function complete(
  context: CompletionContext,
  schema: Schema,
  db: string,
): Promise<CompletionResult | null> {
  const before = context.state.sliceDoc(0, context.pos)
  const word = context.matchBefore(/[\w$"']*$/)!
  const isEmpty = word.from === word.to
  const source = /\bfrom\s+(?:(?:"(?:\\.|[^"\\])*"|\w*)\.){0,2}(?:"((?:\\.|[^"\\])+)"|(\w+))/i.exec(
    context.state.doc.toString(),
  )
  const name = source?.[1] ?? source?.[2] ?? ''
  const measurement = schema.measurements[name]

  const operands = FIXED_OPERANDS.find(([pattern]) => pattern.test(before.slice(0, word.from)))?.[1]
  if (operands) return { from: word.from, options: operands.map(label => ({ label, apply: insertValue })) }

  const comparison = /(?:"([^"]+)"|(\w+))\s*(?:=|!=|<>)\s*'?[^'\s]*$/.exec(before)
  const tag = comparison?.[1] ?? comparison?.[2]
  if (tag && measurement?.tags.includes(tag)) {
    const values = await queryColumn(
      `SHOW TAG VALUES FROM ${quoteIdent(name)} WITH KEY = ${quoteIdent(tag)} LIMIT 200`,
      db,
      1,
    ).catch(() => [])
    return {
      from: word.from,
      validFor: /^'?[^']*$/,
      options: values.map(value => ({
        label: quoteString(value),
        type: 'text',
        detail: tag,
        apply: insertValue,
      })),
    }
  }
  if (/\b(from|measurement\s*=)\s+["\w]*$/i.test(before)) {
    const options = Object.entries(schema.measurements).map(([name, { fields, tags }]) => ({
      label: quoteIfNeeded(name),
      type: 'class',
      detail: `${countOf(Object.keys(fields).length, 'field')}, ${countOf(tags.length, 'tag')}`,
    }))
    return { from: word.from, options }
  }
  if (isEmpty && !context.explicit) return null

  const options = new Map<string, Completion>()
  const add = (option: Completion) => options.has(option.label) || options.set(option.label, option)
  for (const { fields, tags } of measurement
    ? [measurement]
    : Object.values(schema.measurements).slice(0, 20)) {
    for (const [field, type] of Object.entries(fields))
      add({ label: quoteIfNeeded(field), type: 'property', detail: type, boost: 3 })
    for (const tag of tags) add({ label: quoteIfNeeded(tag), type: 'constant', detail: 'tag', boost: 2 })
  }
  for (const [call, detail] of Object.entries(FUNCTIONS))
    add({ label: call, apply: call + '(', type: 'function', detail, boost: 1 })
  for (const keyword of KEYWORDS) add({ label: keyword, type: 'keyword' })
  for (const [label, detail] of PARAMETERS) add({ label, type: 'variable', detail })
  return { from: word.from, options: [...options.values()], validFor: /^[\w$"]*$/ }
}
