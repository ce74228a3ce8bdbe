// InfluxQL in the editor: its colours, and what may stand where the cursor is.
import type { Completion, CompletionContext, CompletionResult } from '@codemirror/autocomplete'
import { StreamLanguage } from '@codemirror/language'
import { tags } from '@lezer/highlight'
import type { EditorView } from '@codemirror/view'
import { column, ident, text as quotedText } from './api'
import type { Schema } from './schema'

const WORDS = (
  'SELECT FROM WHERE GROUP BY ORDER LIMIT OFFSET SLIMIT SOFFSET FILL AND OR AS INTO DESC ASC SHOW DATABASES MEASUREMENTS SERIES CARDINALITY ' +
  'EXACT TAG FIELD KEYS VALUES WITH KEY IN RETENTION POLICIES POLICY ON CREATE DATABASE DROP DELETE ALTER DURATION REPLICATION DEFAULT QUERIES ' +
  'KILL QUERY USERS USER PASSWORD GRANT REVOKE ALL PRIVILEGES CONTINUOUS SUBSCRIPTIONS STATS DIAGNOSTICS SHARDS SERVERS EXPLAIN ANALYZE ' +
  'ESTIMATE BEGIN END TIME'
).split(' ')

const CALLS: Record<string, string> = {
  mean: 'average of a window', sum: 'sum of values', count: 'how many values', min: 'smallest', max: 'largest', median: '50th percentile',
  percentile: '(field, N)', first: 'oldest', last: 'newest', spread: 'max − min', stddev: 'deviation', mode: 'most frequent',
  distinct: 'different values', top: '(field, N)', bottom: '(field, N)', derivative: 'change per unit', difference: 'change between rows',
  non_negative_derivative: 'rate of a counter', cumulative_sum: 'running total', moving_average: '(field, N)',
  integral: 'area under the curve', elapsed: 'time between rows', holt_winters: 'forecast',
}

const PARAMETERS: [string, string][] = [
  ['$from', 'start of the range'], ['$to', 'its end'], ['$step', 'window that fits the chart'], ['$timeFilter', 'the range, as in Grafana'],
]

const words = new Set(WORDS)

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
    if (stream.match(/^\/(?:\\.|[^/\\])+\//)) return 'string'
    if (stream.match(/^\d+(?:\.\d+)?(?:ns|us|µ|u|ms|s|m|h|d|w)?/)) return 'number'
    const word = stream.match(/^[A-Za-z_]\w*/) as RegExpMatchArray | null
    if (!word) {
      stream.next()
      return 'operator'
    }
    if (words.has(word[0].toUpperCase())) return 'keyword'
    return word[0].toLowerCase() in CALLS && stream.peek() === '(' ? 'atom' : 'variableName'
  },
  tokenTable: { parameter: tags.special(tags.variableName) },
})

const quoted = (name: string) => (/^[A-Za-z_]\w*$/.test(name) && !words.has(name.toUpperCase()) ? name : ident(name))

/** Puts a tag's value in. The second quote may stand there already: it came with the first. */
function putValue(view: EditorView, pick: Completion, from: number, to: number) {
  const end = view.state.sliceDoc(to, to + 1) === "'" ? to + 1 : to
  view.dispatch({ changes: { from, to: end, insert: pick.label }, selection: { anchor: from + pick.label.length }, userEvent: 'input.complete' })
}

/** What may stand at the cursor. The list never opens by itself on an empty place, where Enter is meant for a new line. */
export async function complete(context: CompletionContext, schema: Schema, db: string): Promise<CompletionResult | null> {
  const before = context.state.sliceDoc(0, context.pos)
  const word = context.matchBefore(/[\w$"']*$/)!
  const isEmpty = word.from === word.to
  const source = /\bfrom\s+(?:(?:"(?:\\.|[^"\\])*"|\w*)\.){0,2}(?:"((?:\\.|[^"\\])+)"|(\w+))/i.exec(context.state.doc.toString())
  const name = source?.[1] ?? source?.[2] ?? ''
  const measurement = schema.measurements[name]

  const comparison = /(?:"([^"]+)"|(\w+))\s*(?:=|!=|<>)\s*'?[^'\s]*$/.exec(before)
  const tag = comparison?.[1] ?? comparison?.[2]
  if (tag && measurement?.tags.includes(tag)) {
    const values = await column(`SHOW TAG VALUES FROM ${ident(name)} WITH KEY = ${ident(tag)} LIMIT 200`, db, 1).catch(() => [])
    return { from: word.from, validFor: /^'?[^']*$/, options: values.map(value => ({ label: quotedText(value), type: 'text', detail: tag, apply: putValue })) }
  }
  if (/\b(from|measurement\s*=)\s+["\w]*$/i.test(before)) {
    const options = Object.entries(schema.measurements).map(([name, { fields, tags }]) =>
      ({ label: quoted(name), type: 'class', detail: `${Object.keys(fields).length} fields, ${tags.length} tags` }))
    return { from: word.from, options }
  }
  if (isEmpty && !context.explicit) return null

  const options = new Map<string, Completion>()
  const add = (option: Completion) => options.has(option.label) || options.set(option.label, option)
  for (const { fields, tags } of measurement ? [measurement] : Object.values(schema.measurements).slice(0, 20)) {
    for (const [field, type] of Object.entries(fields)) add({ label: quoted(field), type: 'property', detail: type, boost: 3 })
    for (const tag of tags) add({ label: quoted(tag), type: 'constant', detail: 'tag', boost: 2 })
  }
  for (const [call, detail] of Object.entries(CALLS)) add({ label: call, apply: call + '(', type: 'function', detail, boost: 1 })
  for (const keyword of WORDS) add({ label: keyword, type: 'keyword' })
  for (const [label, detail] of PARAMETERS) add({ label, type: 'variable', detail })
  return { from: word.from, options: [...options.values()], validFor: /^[\w$"]*$/ }
}
