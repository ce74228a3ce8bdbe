// Runs the InfluxQL statements of an import file under the shell's rule (`src/shell/import/statements.rs`).
//
// An export contains statements that set the duration of each retention policy and choose the default policy.
// In a database that already exists, a shorter duration would expire existing data, and a new default would
// hide it from queries. Those changes are therefore skipped.
import { ApiError, query, queryColumn, quoteIdent, records } from '../api'

export type Outcome =
  { kind: 'succeeded' } | { kind: 'skipped' | 'failed'; reason: string; ranWithoutDefault?: boolean }

/** A statement, with the names that the rule needs. */
export type Statement = {
  text: string
  /** The leading keywords of a statement about a database or policy, such as `DROP DATABASE`. */
  action?: string
  database?: string
  policy?: string
  /** Set if the statement is a rename. */
  newName?: string
  /** Set if the statement makes its policy the default: the rest of it, or '' if it does nothing else. */
  withoutDefault?: string
  /** The policy in `CREATE DATABASE … WITH … NAME policy`, and the options before its name. */
  namedPolicy?: { name: string; options: string }
}

const TOKEN = new RegExp(
  [
    /--[^\r\n]*|\/\*[^]*?\*\//,
    // A regex can contain quotes and semicolons. The text before it tells it from a division.
    /(?:[~,(.=]|select|from|by)\s*\/(?!\*)(?:\\.|[^/\\])+\//,
    /\w*"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[\wµ]+|\S/,
  ]
    .map(part => part.source)
    .join('|'),
  'gi',
)

/** Splits a line into statements at its semicolons. */
export function parseStatements(line: string): Statement[] {
  const statements: RegExpExecArray[][] = [[]]
  for (const token of line.matchAll(TOKEN))
    if (token[0] === ';') statements.push([])
    else if (!/^(?:--|\/\*)/.test(token[0])) statements.at(-1)!.push(token)
  return statements.filter(tokens => tokens.length).map(tokens => describe(line, tokens))
}

function describe(line: string, tokens: RegExpExecArray[]): Statement {
  const endOf = (token: RegExpExecArray) => token.index + token[0].length
  const [start, end] = [tokens[0].index, endOf(tokens.at(-1)!)]
  const text = line.slice(start, end)
  const words = tokens.map(([token]) => token.toUpperCase())
  const nameAt = (at: number) => (words[at] === 'DEFAULT' ? 'default' : unquote(tokens[at]?.[0] ?? ''))
  const newNameAt = (at: number) => (words[at] === 'RENAME' ? nameAt(at + 2) : undefined)
  const action = /^(?:CREATE|ALTER|DROP) (?:DATABASE|RETENTION POLICY)\b/.exec(words.join(' '))?.[0]
  if (!action) return { text }
  if (action.endsWith('DATABASE')) {
    const hasPolicy = words[3] === 'WITH' && words.at(-2) === 'NAME'
    const options = tokens.slice(4, -2).map(([token]) => token)
    const namedPolicy = hasPolicy ? { name: nameAt(words.length - 1), options: options.join(' ') } : undefined
    return { text, action, database: nameAt(2), newName: newNameAt(3), namedPolicy }
  }
  // The options follow `VERB RETENTION POLICY name ON database`.
  const OPTIONS_AT = 6
  const flag = tokens[words.indexOf('DEFAULT', OPTIONS_AT)]
  const rest = flag && (line.slice(start, flag.index) + line.slice(endOf(flag), end)).trim()
  const withoutDefault = flag && tokens.length === OPTIONS_AT + 1 ? '' : rest
  return { text, action, policy: nameAt(3), database: nameAt(5), newName: newNameAt(6), withoutDefault }
}

const unquote = (token: string) =>
  /"([^]*)"/.exec(token)?.[1].replace(/\\(.)/g, (_, char) => (char === 'n' ? '\n' : char)) ?? token

const skipped = (reason: string): Outcome => ({ kind: 'skipped', reason })

/** Returns the message of an error with which the server rejected a statement, and throws any other. */
function rejection(error: unknown): string {
  if (error instanceof ApiError && error.status) return error.message
  throw error
}

/** Runs statements, and remembers the retention policies that each database had before the import. */
export class StatementRunner {
  /** For each database, the names of its policies before the import, or the error from listing them. */
  private existingPolicies = new Map<string, string[] | string>()

  /** A `preview` changes nothing, and assumes that every statement succeeds. */
  constructor(private mode: 'preview' | 'execute') {}

  /** Runs one statement. Throws if the server is unreachable. */
  async run(statement: Statement): Promise<Outcome> {
    const { text, action, database, policy, newName, withoutDefault } = statement
    // Only the server has a full parser. If it splits the text differently, no policy may change unchecked.
    if (/;[^]*\bRETENTION\b/i.test(text))
      return { kind: 'failed', reason: 'the line could not be split; put each statement on its own line' }
    if (!action || database === undefined) return this.execute(text)
    if (action.startsWith('DROP') || newName !== undefined) return this.dropOrRename(statement, database)
    if (!this.existingPolicies.has(database))
      this.existingPolicies.set(database, await listPolicies(database))
    const existing = this.existingPolicies.get(database)!
    if (typeof existing === 'string') {
      // A user with only write privileges can neither list nor change the policies.
      if ((await queryColumn('SHOW DATABASES')).includes(database))
        return skipped('the database already exists')
      // `CREATE DATABASE` is safe to run, because it never changes an existing policy.
      return policy === undefined ? this.execute(text) : { kind: 'failed', reason: existing }
    }
    if (policy === undefined) {
      let outcome = await this.execute(text)
      if (outcome.kind === 'failed') outcome = (await this.addNamedPolicy(statement, database)) ?? outcome
      return outcome.kind === 'failed' && existing.length ? skipped('the database already exists') : outcome
    }
    if (existing.includes(policy)) return skipped('the retention policy already exists')
    if (!existing.length || withoutDefault === undefined) return this.execute(text)
    const outcome = withoutDefault ? await this.execute(withoutDefault) : null
    if (outcome && outcome.kind !== 'succeeded') return outcome
    return { kind: 'skipped', reason: 'the database keeps its default policy', ranWithoutDefault: !!outcome }
  }

  /**
   * Adds the policy of a `CREATE DATABASE` to a database that lacks it, but never as the default. An export
   * of InfluxDB has one such statement for each policy. Returns `null` if there is nothing to add.
   */
  private async addNamedPolicy({ namedPolicy }: Statement, database: string): Promise<Outcome | null> {
    if (!namedPolicy) return null
    const on = 'ON ' + quoteIdent(database)
    const policies = await query('SHOW RETENTION POLICIES ' + on).then(records, () => [])
    if (!policies.length || policies.some(({ name }) => name === namedPolicy.name)) return null
    const { replicaN } = policies.find(policy => policy.default) ?? policies[0]
    const [, duration = 'INF', replication = replicaN, rest] =
      /^(?:DURATION (\S+) ?)?(?:REPLICATION (\S+) ?)?(.*)/i.exec(namedPolicy.options)!
    const options = `DURATION ${duration} REPLICATION ${replication} ${rest}`
    return this.execute(`CREATE RETENTION POLICY ${quoteIdent(namedPolicy.name)} ${on} ${options}`)
  }

  private async dropOrRename({ text, policy, newName }: Statement, database: string): Promise<Outcome> {
    const outcome = await this.execute(text)
    if (outcome.kind !== 'succeeded') return outcome
    const existing = this.existingPolicies.get(database)
    if (newName !== undefined) {
      this.existingPolicies.delete(database)
      if (policy === undefined) this.existingPolicies.delete(newName)
    } else if (policy === undefined) this.existingPolicies.set(database, [])
    else {
      // A new list would include the policies that this import created, so it is fetched only the first time.
      const names = existing ?? (await listPolicies(database))
      if (typeof names !== 'string')
        this.existingPolicies.set(
          database,
          names.filter(name => name !== policy),
        )
    }
    return outcome
  }

  private async execute(text: string): Promise<Outcome> {
    try {
      if (this.mode === 'execute') await query(text, { skipsQueue: true })
      return { kind: 'succeeded' }
    } catch (error) {
      const reason = rejection(error)
      // Importing a file twice is not an error.
      return reason.endsWith('already exists') ? skipped(reason) : { kind: 'failed', reason }
    }
  }
}

/** Returns the names of a database's policies, none if it does not exist, or the server's error. */
export const listPolicies = (database: string): Promise<string[] | string> =>
  queryColumn('SHOW RETENTION POLICIES ON ' + quoteIdent(database)).catch(error => {
    const reason = rejection(error)
    return reason.startsWith('database not found') ? [] : `failed to list the retention policies: ${reason}`
  })
