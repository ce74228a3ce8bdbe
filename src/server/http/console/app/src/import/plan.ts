// Reads a whole file and works out what importing it will do. Nothing here changes the server.
import { queryColumn, quoteIdent } from '../api'
import { type Line, timestampOf } from './lines'
import { FileError, readText } from './source'
import { type Outcome, type Statement, StatementRunner, listPolicies, parseStatements } from './statements'
import { type Target, readSteps } from './steps'

export type Plan = {
  file: File
  selected: Target
  destinations: (Target & { lines: number })[]
  /** Statements that create the databases that neither the server nor the file has. They run first. */
  creations: Statement[]
  /** All statements in order, with their expected outcomes. */
  statements: (Statement & { outcome: Outcome })[]
  /** The first timestamp, which shows whether the precision is right. */
  timestamp?: string
  /** The last line, if it is a point without a line break. A point that was cut off can still be valid. */
  doubtfulLine?: Line
}

/** Throws `FileError` if the file cannot be imported. Only an admin can create missing databases. */
export async function planImport(
  file: File,
  selected: Target,
  isAdmin: boolean,
  onRead: (bytes: number) => void,
): Promise<Plan> {
  const destinations = new Map<string, Target & { lines: number }>()
  const inFile: Statement[] = []
  let timestamp: string | undefined
  let doubtfulLine: Line | undefined
  for await (const step of readSteps(readText(file, onRead), selected)) {
    if (!('lines' in step)) {
      inFile.push(step)
      continue
    }
    const { db, policy, lines } = step
    if (!db) throw new FileError(`Line ${lines[0].number} is line protocol, but no database is selected.`)
    const key = JSON.stringify([db, policy])
    destinations.set(key, { db, policy, lines: lines.length + (destinations.get(key)?.lines ?? 0) })
    for (const line of lines) timestamp ??= timestampOf(line.text)
    doubtfulLine = lines.find(line => line.lacksLineBreak)
  }
  if (!destinations.size && !inFile.length) throw new FileError('The file has no points or statements.')

  const databases = await queryColumn('SHOW DATABASES')
  const missing = new Set<string>()
  for (const { db, policy } of destinations.values()) {
    // The file's own statements may create the destination.
    if (inFile.some(({ database, newName }) => database === db || newName === db)) continue
    if (!databases.includes(db) && isAdmin) missing.add(db)
    else if (!databases.includes(db))
      throw new FileError(`Database ${db} does not exist, or you do not have access to it.`)
    const policies = missing.has(db) ? ['autogen'] : await listPolicies(db)
    if (policy && Array.isArray(policies) && !policies.includes(policy))
      throw new FileError(`Database ${db} has no retention policy ${policy}. Create it first.`)
  }
  const creations = [...missing].flatMap(db => parseStatements('CREATE DATABASE ' + quoteIdent(db)))
  const preview = new StatementRunner('preview')
  const statements = []
  for (const statement of [...creations, ...inFile])
    statements.push({ ...statement, outcome: await preview.run(statement) })
  return {
    file,
    selected,
    destinations: [...destinations.values()],
    creations,
    statements,
    timestamp,
    doubtfulLine,
  }
}
