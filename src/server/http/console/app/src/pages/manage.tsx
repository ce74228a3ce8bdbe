// The Manage page: databases, continuous queries, subscriptions, users and tokens. Every change shows its
// statement first.
import { useEffect, useState } from 'preact/hooks'
import { navigate, link, route } from '../address'
import { DropButton, Form, type Row, queryRows, useRows } from '../admin'
import { quoteIdent, responseError, send, quoteString } from '../api'
import { confirmAndRun } from '../dialog'
import { durationMs, formatDuration, formatTimestamp } from '../format'
import { clearSchemaCache } from '../schema'
import { loadSession, databases, canModify, session, showToast } from '../session'
import { DatabaseUsage } from './database-usage'
import { Subscriptions } from './subscriptions'
import { Tokens } from './tokens'

/** The highest replication factor that the server gives a new database's default policy. */
const DEFAULT_REPLICAS_MAX = 3
const defaultReplicas = () => Math.min(Math.max(session.value!.nodes, 1), DEFAULT_REPLICAS_MAX)

export function Manage() {
  const names = databases.value ?? []
  const [policies, loadPolicies] = useRows(async () => {
    const rows = names.length
      ? await queryRows(names.map(name => 'SHOW RETENTION POLICIES ON ' + quoteIdent(name)).join('; '))
      : []
    return rows.map(row => ({ ...row, database: names[row.statement] }))
  }, [names.join('\n')])
  const [users, loadUsers] = useRows(usersWithPrivileges)
  useEffect(() => {
    // Nodes may have joined since the page was loaded, which changes the default replication factor.
    loadSession()
    // Changes made on this page invalidate the cached schema.
    return clearSchemaCache
  }, [])
  return (
    <div class="page">
      <header>
        <h1>Manage</h1>
        {!canModify.value && <span class="pill">Read-only: [http] console-read-only is enabled</span>}
      </header>
      <Databases policies={policies} load={loadPolicies} />
      {names.length > 0 && <DatabaseUsage />}
      <ContinuousQueries />
      <Subscriptions policies={policies} />
      <Users users={users} load={loadUsers} />
      {users.length > 0 && <Tokens users={users} />}
    </div>
  )
}

const formatRetention = (duration: string) =>
  duration === '0s' ? 'infinite' : formatDuration(durationMs(duration))

function Databases({ policies, load }: { policies: Row[]; load(): void }) {
  const names = databases.value ?? []
  const alter = (policy: Row, rest: string, title: string) =>
    confirmAndRun(
      title,
      `ALTER RETENTION POLICY ${quoteIdent(policy.name)} ON ${quoteIdent(policy.database)} ${rest}`,
      { onSuccess: load },
    )
  return (
    <section>
      <h2>Databases</h2>
      <div class="wide">
        <table>
          <thead>
            <tr>
              <th>Database</th>
              <th>Retention policy</th>
              <th>Duration</th>
              <th>Shard duration</th>
              <th class="n">Replication factor</th>
              <th>
                <span class="hidden-text">Actions</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {names.map(name => {
              const matching = policies.filter(policy => policy.database === name)
              return (matching.length ? matching : [null]).map((policy, at) => (
                <tr>
                  <td>{at === 0 && <b>{name}</b>}</td>
                  <td>
                    {policy?.name}
                    {policy?.default && matching.length > 1 && <small> default</small>}
                  </td>
                  <td>
                    {policy && (
                      <Duration
                        policy={policy}
                        onChange={duration => alter(policy, `DURATION ${duration}`, 'Change retention?')}
                      />
                    )}
                  </td>
                  <td>{policy && formatDuration(durationMs(policy.shardGroupDuration))}</td>
                  <td class="n">{policy?.replicaN}</td>
                  <td class="actions">
                    {policy && !policy.default && (
                      <button
                        class="ghost"
                        disabled={!canModify.value}
                        onClick={() => alter(policy, 'DEFAULT', 'Set default retention policy?')}
                      >
                        Set as default
                      </button>
                    )}
                    {policy && !policy.default && (
                      <DropButton
                        kind="policy"
                        target={`${policy.name} on ${name}`}
                        onClick={() =>
                          confirmAndRun(
                            'Drop retention policy and all its data?',
                            `DROP RETENTION POLICY ${quoteIdent(policy.name)} ON ${quoteIdent(name)}`,
                            { name: policy.name, onSuccess: load },
                          )
                        }
                      />
                    )}
                    {at === 0 && (
                      <DropButton
                        kind="database"
                        target={name}
                        onClick={() =>
                          confirmAndRun(
                            'Drop database and all its data?',
                            `DROP DATABASE ${quoteIdent(name)}`,
                            {
                              name,
                              onSuccess: () => route.value.db === name && navigate({ db: '' }, 'replace'),
                            },
                          )
                        }
                      />
                    )}
                  </td>
                </tr>
              ))
            })}
          </tbody>
        </table>
      </div>
      <Form
        label="Create database"
        onSubmit={({ name, duration }) =>
          confirmAndRun(
            'Create database?',
            `CREATE DATABASE ${quoteIdent(name)}${duration ? ` WITH DURATION ${duration}` : ''}`,
          )
        }
      >
        <input name="name" required placeholder="name" aria-label="New database name" />
        <input
          name="duration"
          placeholder="duration (optional)"
          aria-label="New database duration"
          pattern="\d+[hdw]|INF"
        />
      </Form>
      <Form
        label="Create retention policy"
        onSubmit={({ database, name, duration, replicas }) =>
          confirmAndRun(
            'Create retention policy?',
            `CREATE RETENTION POLICY ${quoteIdent(name)} ON ${quoteIdent(database)} DURATION ${duration} REPLICATION ${replicas || defaultReplicas()}`,
            { onSuccess: load },
          )
        }
      >
        <select name="database" aria-label="New retention policy database">
          {names.map(name => (
            <option>{name}</option>
          ))}
        </select>
        <input name="name" required placeholder="name" aria-label="New retention policy name" />
        <input
          name="duration"
          required
          placeholder="duration, such as 7d"
          aria-label="New retention policy duration"
          pattern="\d+[hdw]|INF"
        />
        {session.value!.nodes > 1 && (
          <input
            name="replicas"
            type="number"
            min="1"
            placeholder={`replication factor: ${defaultReplicas()}`}
            aria-label="Replication factor"
          />
        )}
      </Form>
    </section>
  )
}

function Duration({ policy, onChange }: { policy: Row; onChange(duration: string): void }) {
  const [input, setInput] = useState<string | null>(null)
  if (input === null)
    return (
      <button class="link" disabled={!canModify.value} title="Change duration" onClick={() => setInput('')}>
        {formatRetention(policy.duration)}
      </button>
    )
  return (
    <form
      class="inline"
      onSubmit={event => {
        event.preventDefault()
        onChange(input)
        setInput(null)
      }}
    >
      <input
        autofocus
        required
        value={input}
        pattern="\d+[hdw]|INF"
        placeholder="30d or INF"
        aria-label={`New duration of ${policy.name}`}
        onInput={event => setInput(event.currentTarget.value)}
      />
      <button class="ghost">Save</button>
    </form>
  )
}

function ContinuousQueries() {
  const [rows, load] = useRows(() => queryRows('SHOW CONTINUOUS QUERIES'))
  const [runs, loadRuns] = useRows(() => queryRows("SHOW DIAGNOSTICS FOR 'continuous_queries'"))
  async function runNow(database: string, name: string) {
    const response = await send(
      `data/process_continuous_queries?db=${encodeURIComponent(database)}&name=${encodeURIComponent(name)}`,
      { method: 'POST' },
    )
    showToast(response.ok ? `Ran continuous query ${name}` : (await responseError(response)).message)
    loadRuns()
  }
  return (
    <section>
      <h2>Continuous queries</h2>
      {!rows.length ? (
        <p class="dim">No continuous queries. Run CREATE CONTINUOUS QUERY in Explore to add one.</p>
      ) : (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>Database</th>
                <th>Name</th>
                <th>Last run</th>
                <th>Query</th>
                <th>
                  <span class="hidden-text">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {rows.map(({ series: database, name, query: text }) => {
                const run = runs.find(row => row.name === name && row.database === database)
                return (
                  <tr>
                    <td>{database}</td>
                    <td>{name}</td>
                    <td>
                      {run?.lastRun ? formatTimestamp(run.lastRun).slice(0, 19) : '–'}
                      {run?.error && <span class="bad"> {run.error}</span>}
                    </td>
                    <td class="statement">
                      <code>{text}</code>
                    </td>
                    <td class="actions">
                      <button
                        class="ghost"
                        disabled={!canModify.value}
                        onClick={() => runNow(database, name)}
                      >
                        Run now
                      </button>
                      <DropButton
                        kind="query"
                        target={name}
                        onClick={() =>
                          confirmAndRun(
                            'Drop continuous query?',
                            `DROP CONTINUOUS QUERY ${quoteIdent(name)} ON ${quoteIdent(database)}`,
                            { onSuccess: load },
                          )
                        }
                      />
                    </td>
                  </tr>
                )
              })}
            </tbody>
          </table>
        </div>
      )}
      {canModify.value && (
        <p>
          <a class="ghost" href={link({ page: 'explore', q: CONTINUOUS_QUERY_TEMPLATE })}>
            New continuous query
          </a>
        </p>
      )}
    </section>
  )
}

const CONTINUOUS_QUERY_TEMPLATE = `CREATE CONTINUOUS QUERY "name" ON "database" BEGIN
  SELECT mean("field") INTO "field_by_hour" FROM "measurement" GROUP BY time(1h), *
END`

async function usersWithPrivileges(): Promise<Row[]> {
  const rows = await queryRows('SHOW USERS')
  return Promise.all(
    rows.map(async row => {
      const grants = row.admin ? [] : await queryRows('SHOW GRANTS FOR ' + quoteIdent(row.user))
      return {
        ...row,
        privileges: Object.fromEntries(grants.map(grant => [grant.database, grant.privilege])),
      }
    }),
  )
}

function Users({ users, load }: { users: Row[]; load(): void }) {
  const names = databases.value ?? []
  return (
    <section>
      <h2>
        Users{' '}
        {!session.value!.users && <small>Authentication is disabled ([http] auth-enabled = false)</small>}
      </h2>
      {users.length > 0 && (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>User</th>
                <th>Admin</th>
                {names.map(name => (
                  <th>{name}</th>
                ))}
                <th>
                  <span class="hidden-text">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {users.map(({ user, admin, privileges }) => (
                <tr key={user}>
                  <td>
                    <b>{user}</b>
                  </td>
                  <td>
                    <input
                      type="checkbox"
                      checked={admin}
                      disabled={!canModify.value}
                      aria-label={`${user} is an admin`}
                      onClick={event => {
                        event.preventDefault()
                        confirmAndRun(
                          'Change privileges?',
                          admin
                            ? `REVOKE ALL PRIVILEGES FROM ${quoteIdent(user)}`
                            : `GRANT ALL PRIVILEGES TO ${quoteIdent(user)}`,
                          { onSuccess: load },
                        )
                      }}
                    />
                  </td>
                  {names.map(name =>
                    admin ? (
                      <td class="dim">all</td>
                    ) : (
                      <Grant user={user} database={name} privilege={privileges[name]} onChange={load} />
                    ),
                  )}
                  <td class="actions">
                    <DropButton
                      kind="user"
                      target={user}
                      onClick={() =>
                        confirmAndRun('Drop user?', `DROP USER ${quoteIdent(user)}`, {
                          name: user,
                          onSuccess: load,
                        })
                      }
                    />
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Form
        label="Create user"
        onSubmit={({ name, password, admin }) =>
          confirmAndRun(
            'Create user?',
            `CREATE USER ${quoteIdent(name)} WITH PASSWORD ${quoteString(password)}${admin ? ' WITH ALL PRIVILEGES' : ''}`,
            { onSuccess: load },
          )
        }
      >
        <input name="name" required placeholder="name" aria-label="New user name" autocomplete="off" />
        <input
          name="password"
          type="password"
          required
          placeholder="password"
          aria-label="New user password"
          autocomplete="new-password"
        />
        <label class="tick">
          <input type="checkbox" name="admin" /> Admin
        </label>
      </Form>
      {users.length > 0 && (
        <Form
          label="Change password"
          onSubmit={({ name, password }) =>
            confirmAndRun(
              'Change password?',
              `SET PASSWORD FOR ${quoteIdent(name)} = ${quoteString(password)}`,
            )
          }
        >
          <select name="name" aria-label="User whose password to change">
            {users.map(({ user }) => (
              <option>{user}</option>
            ))}
          </select>
          <input
            name="password"
            type="password"
            required
            placeholder="new password"
            aria-label="New password"
            autocomplete="new-password"
          />
        </Form>
      )}
    </section>
  )
}

/** Shows a user's one grant on a database. `privilege` is its name in SHOW GRANTS. */
function Grant(props: { user: string; database: string; privilege?: string; onChange(): void }) {
  const { user, database, privilege } = props
  const reads = privilege === 'READ' || privilege === 'ALL PRIVILEGES'
  const writes = privilege === 'WRITE' || privilege === 'ALL PRIVILEGES'
  const appends = privilege === 'APPEND'
  async function change(next: string) {
    const statement = next
      ? `GRANT ${next} ON ${quoteIdent(database)} TO ${quoteIdent(user)}`
      : `REVOKE ALL ON ${quoteIdent(database)} FROM ${quoteIdent(user)}`
    const replaces = appends ? Boolean(next) : next === 'APPEND' && (reads || writes)
    const note = replaces ? `This replaces ${privilege}: APPEND cannot be combined with others.` : undefined
    await confirmAndRun('Change privileges?', statement, { note })
    props.onChange()
  }
  const combined = (reads: boolean, writes: boolean) =>
    reads && writes ? 'ALL' : reads ? 'READ' : writes ? 'WRITE' : ''
  const choices: [string, string, boolean, string][] = [
    ['read', 'read', reads, combined(!reads, writes)],
    ['write', 'write to', writes, combined(reads, !writes)],
    ['append', 'only append to', appends, appends ? '' : 'APPEND'],
  ]
  return (
    <td class="privileges">
      {choices.map(([label, verb, isChecked, next]) => (
        <label class="tick">
          <input
            type="checkbox"
            checked={isChecked}
            disabled={!canModify.value}
            aria-label={`${user} can ${verb} ${database}`}
            onClick={event => {
              event.preventDefault()
              change(next)
            }}
          />
          {label}
        </label>
      ))}
    </td>
  )
}
