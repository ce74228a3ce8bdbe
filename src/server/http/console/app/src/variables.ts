// Rewrites Grafana's query variables to the bound parameters that the console sends with every query.

const GRAFANA = new Map([
  ['timeFilter', 'time >= $from AND time < $to'],
  ['__interval', '$step'],
  ['interval', '$step'],
  ['__interval_ms', '$step_ms'],
])

/**
 * Matches a variable. It also matches whole comments, strings, quoted names and regexes, so that a `$` inside
 * them is not taken for a variable.
 */
const TOKEN = new RegExp(
  [
    /\$(\w+)|\$\{(\w+)\}/,
    /--.*|\/\*[^]*?\*\//,
    /'(?:\\.|[^'\\])*'/,
    /"(?:\\.|[^"\\])*"/,
    /(?:[=!]~|\b(?:select|from|by)|[,(.])\s*\/(?!\*)(?:\\.|[^/\\\n])*\//,
  ]
    .map(part => part.source)
    .join('|'),
  'gi',
)

export type Expanded = {
  /** The InfluxQL to send. */
  text: string
  /** Whether the query depends on the time picker's range. */
  usesPicker: boolean
  /** Whether the query uses `$step`, the automatic `GROUP BY time()` interval. */
  usesStep: boolean
  /** Rewrites the position in a parse error so that it refers to the original query. */
  mapErrorPosition(error: string): string
}

/** Replaces Grafana's variables in a query, and reports which bound parameters it uses. */
export function expand(q: string): Expanded {
  const used = new Set<string>()
  /** For each replacement, its offset in the expanded text and the lengths before and after. */
  const edits: { at: number; before: number; after: number }[] = []
  let growth = 0
  const text = q.replace(
    TOKEN,
    (token, plain: string | undefined, braced: string | undefined, at: number) => {
      const name = plain ?? braced
      if (!name) return token
      const replacement = GRAFANA.get(name) ?? token
      for (const [parameter] of replacement.matchAll(/\$\w+/g)) used.add(parameter)
      edits.push({ at: at + growth, before: token.length, after: replacement.length })
      growth += replacement.length - token.length
      return replacement
    },
  )

  const mapErrorPosition = (error: string) =>
    error.replace(/at line (\d+), char (\d+)$/, (_, line: string, char: string) => {
      // The server counts from the first character that is not white space.
      const linesBefore = text
        .trimStart()
        .split('\n')
        .slice(0, Number(line) - 1)
      const offset =
        text.length -
        text.trimStart().length +
        linesBefore.reduce((sum, previous) => sum + previous.length + 1, 0) +
        Number(char) -
        1
      const shift = edits.reduce(
        (sum, { at, before, after }) =>
          sum + (offset >= at + after ? after - before : Math.max(0, offset - at)),
        0,
      )
      const lines = q
        .padEnd(offset - shift)
        .slice(0, offset - shift)
        .split('\n')
      return `at line ${lines.length}, char ${lines.at(-1)!.length + 1}`
    })
  const usesPicker = used.has('$from') || used.has('$to')
  return { text, usesPicker, usesStep: used.has('$step'), mapErrorPosition }
}

/**
 * Returns whether a comment may contain a password. The server's parser skips comments, so it cannot check.
 */
export const hasSecretInComment = (q: string) =>
  [...q.matchAll(TOKEN)].some(([token]) => /^(?:--|\/\*)/.test(token) && /password|:\/\/\S*[@?]/i.test(token))

/**
 * Returns the bound parameters for a time range in milliseconds and a `GROUP BY time()` interval (`step`) in
 * seconds. `$from` is rounded down to a multiple of the interval.
 */
export const parametersFor = (from: number, to: number, step: number) => ({
  from: Math.floor(from / (step * 1000)) * step * 1e9,
  to: Math.round(to) * 1e6,
  step: { duration: `${step}s` },
  step_ms: step * 1000,
})
