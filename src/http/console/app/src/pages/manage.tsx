// Databases, continuous queries, subscriptions, users. Every change shows the statement it is.
import { useEffect, useState } from 'preact/hooks'
import { go, link, route } from '../address'
import { ident, query, records, refusal, send, text } from '../api'
import { change } from '../dialog'
import { count, durationMs, span, stamp } from '../format'
import { forgetSchema } from '../schema'
import { begin, databases, mayChange, me, say } from '../session'

type Row = Record<string, any>
const rowsOf = (q: string) => query(q, { isUrgent: true }).then(records, () => [] as Row[])

/** Asks for rows, and again when something was changed. */
function useRows(ask: () => Promise<Row[]>, dependencies: unknown[] = []): [Row[], () => void] {
  const [rows, setRows] = useState<Row[]>([])
  const load = () => void ask().then(setRows)
  useEffect(load, dependencies)
  return [rows, load]
}

/** The most replicas that the server gives to the policy of a new database. */
const DEFAULT_REPLICAS_MAX = 3
const defaultReplicas = () => Math.min(Math.max(me.value!.nodes, 1), DEFAULT_REPLICAS_MAX)

export function Manage() {
  const names = databases.value ?? []
  const [policies, loadPolicies] = useRows(async () => {
    const rows = names.length ? await rowsOf(names.map(name => 'SHOW RETENTION POLICIES ON ' + ident(name)).join('; ')) : []
    return rows.map(row => ({ ...row, database: names[row.statement] }))
  }, [names.join('\n')])
  useEffect(() => {
    // Nodes may have joined since the page was loaded, which changes the default replication factor.
    begin()
    // Changes made here outdate the cached schema.
    return forgetSchema
  }, [])
  return <div class="page">
    <header><h1>Manage</h1>{!mayChange.value && <span class="pill">shows only: [http] console-read-only</span>}</header>
    <Databases policies={policies} load={loadPolicies} />
    <ContinuousQueries />
    <Subscriptions policies={policies} />
    <Users />
  </div>
}

/** A form whose fields make a statement. */
function Form({ label, children, onSubmit }: { label: string; children: preact.ComponentChildren; onSubmit(fields: Record<string, string>): Promise<boolean> }) {
  if (!mayChange.value) return null
  return <form class="bar new" onSubmit={async event => {
    event.preventDefault()
    const form = event.currentTarget
    if (await onSubmit(Object.fromEntries(new FormData(form)) as Record<string, string>)) form.reset()
  }}>{children}<button class="ghost">{label}</button></form>
}

const Drop = ({ kind, what, onClick }: { kind: string; what: string; onClick(): void }) =>
  <button class="ghost bad" aria-label={`Drop ${kind} ${what}`} disabled={!mayChange.value} onClick={onClick}>Drop {kind}</button>

const kept = (duration: string) => (duration === '0s' ? 'for ever' : span(durationMs(duration)))

function Databases({ policies, load }: { policies: Row[]; load(): void }) {
  const names = databases.value ?? []
  const alter = (policy: Row, rest: string, title: string) =>
    change(title, `ALTER RETENTION POLICY ${ident(policy.name)} ON ${ident(policy.database)} ${rest}`, { done: load })
  return <section>
    <h2>Databases</h2>
    <div class="wide"><table>
      <thead><tr><th>database</th><th>retention policy</th><th>kept</th><th>shards of</th><th class="n">copies</th><th><span class="hidden-text">Actions</span></th></tr></thead>
      <tbody>{names.map(name => {
        const own = policies.filter(policy => policy.database === name)
        return (own.length ? own : [null]).map((policy, at) => <tr>
          <td>{at === 0 && <b>{name}</b>}</td>
          <td>{policy?.name}{policy?.default && own.length > 1 && <small> default</small>}</td>
          <td>{policy && <Duration policy={policy} onChange={duration => alter(policy, `DURATION ${duration}`, 'Keep points for another time?')} />}</td>
          <td>{policy && span(durationMs(policy.shardGroupDuration))}</td><td class="n">{policy?.replicaN}</td>
          <td class="actions">
            {policy && !policy.default && <button class="ghost" disabled={!mayChange.value} onClick={() => alter(policy, 'DEFAULT', 'Make this the default?')}>Make default</button>}
            {policy && !policy.default && <Drop kind="policy" what={`${policy.name} on ${name}`}
              onClick={() => change('Drop a retention policy and all its points?', `DROP RETENTION POLICY ${ident(policy.name)} ON ${ident(name)}`, { name: policy.name, done: load })} />}
            {at === 0 && <Drop kind="database" what={name} onClick={() => change('Drop a database and all its points?', `DROP DATABASE ${ident(name)}`, { name, done: () => route.value.db === name && go({ db: '' }, 'replace') })} />}
          </td>
        </tr>)
      })}</tbody>
    </table></div>
    <Form label="New database" onSubmit={({ name, duration }) => change('Make a database?', `CREATE DATABASE ${ident(name)}${duration ? ` WITH DURATION ${duration}` : ''}`)}>
      <input name="name" required placeholder="name" aria-label="Name of the new database" />
      <input name="duration" placeholder="kept for ever, or 30d" aria-label="How long its points are kept" pattern="\d+[hdw]|INF" />
    </Form>
    <Form label="New retention policy" onSubmit={({ database, name, duration, copies }) =>
      change('Make a retention policy?', `CREATE RETENTION POLICY ${ident(name)} ON ${ident(database)} DURATION ${duration} REPLICATION ${copies || defaultReplicas()}`, { done: load })}>
      <select name="database" aria-label="Database of the new retention policy">{names.map(name => <option>{name}</option>)}</select>
      <input name="name" required placeholder="name" aria-label="Name of the new retention policy" />
      <input name="duration" required placeholder="kept for, such as 7d" aria-label="How long points are kept in it" pattern="\d+[hdw]|INF" />
      {me.value!.nodes > 1 && <input name="copies" type="number" min="1" placeholder={`replication factor: ${defaultReplicas()}`} aria-label="Replication factor" />}
    </Form>
  </section>
}

function Duration({ policy, onChange }: { policy: Row; onChange(duration: string): void }) {
  const [typed, setTyped] = useState<string | null>(null)
  if (typed === null) return <button class="link" disabled={!mayChange.value} title="Change it" onClick={() => setTyped('')}>{kept(policy.duration)}</button>
  return <form class="inline" onSubmit={event => { event.preventDefault(); onChange(typed); setTyped(null) }}>
    <input autofocus required value={typed} pattern="\d+[hdw]|INF" placeholder="30d or INF" aria-label={`New duration of ${policy.name}`} onInput={event => setTyped(event.currentTarget.value)} />
    <button class="ghost">Change</button>
  </form>
}

function ContinuousQueries() {
  const [all, load] = useRows(() => rowsOf('SHOW CONTINUOUS QUERIES'))
  const [runs, look] = useRows(() => rowsOf("SHOW DIAGNOSTICS FOR 'continuous_queries'"))
  async function runNow(database: string, name: string) {
    const reply = await send(`data/process_continuous_queries?db=${encodeURIComponent(database)}&name=${encodeURIComponent(name)}`, { method: 'POST' })
    say(reply.ok ? `${name} ran` : (await refusal(reply)).message)
    look()
  }
  return <section>
    <h2>Continuous queries</h2>
    {!all.length ? <p class="dim">None. One is made with CREATE CONTINUOUS QUERY, in Explore.</p> : <div class="wide"><table>
      <thead><tr><th>database</th><th>name</th><th>last run</th><th>query</th><th><span class="hidden-text">Actions</span></th></tr></thead>
      <tbody>{all.map(({ series: database, name, query: text }) => {
        const run = runs.find(one => one.name === name && one.database === database)
        return <tr>
          <td>{database}</td><td>{name}</td>
          <td>{run?.lastRun ? stamp(run.lastRun).slice(0, 19) : '–'}{run?.error && <span class="bad"> {run.error}</span>}</td>
          <td class="statement"><code>{text}</code></td>
          <td class="actions"><button class="ghost" disabled={!mayChange.value} onClick={() => runNow(database, name)}>Run now</button>
            <Drop kind="query" what={name} onClick={() => change('Drop a continuous query?', `DROP CONTINUOUS QUERY ${ident(name)} ON ${ident(database)}`, { done: load })} /></td>
        </tr>
      })}</tbody>
    </table></div>}
    {mayChange.value && <p><a class="ghost" href={link({ page: 'explore', q: CONTINUOUS_QUERY })}>New continuous query</a></p>}
  </section>
}

const CONTINUOUS_QUERY = `CREATE CONTINUOUS QUERY "name" ON "database" BEGIN
  SELECT mean("field") INTO "field_by_hour" FROM "measurement" GROUP BY time(1h), *
END`

function Subscriptions({ policies }: { policies: Row[] }) {
  const sources = (databases.value ?? []).flatMap(database =>
    policies.filter(policy => policy.database === database).sort((a, b) => Number(b.default) - Number(a.default)))
  const [all, load] = useRows(() => rowsOf('SHOW SUBSCRIPTIONS'))
  const [statistics] = useRows(() => rowsOf("SHOW STATS FOR 'subscriber'"))
  return <section>
    <h2>Subscriptions</h2>
    {!all.length ? <p class="dim">None. A subscription sends every point on to another server.</p> : <div class="wide"><table>
      <thead><tr><th>database</th><th>name</th><th>to</th><th class="n">sent</th><th class="n">dropped</th><th class="n">failed</th><th><span class="hidden-text">Actions</span></th></tr></thead>
      <tbody>{all.map(({ series: database, retention_policy: policy, name, destinations }) => {
        const own = statistics.filter(one => one.database === database && one.name === name)
        const sum = (key: string) => count(own.reduce((sum, one) => sum + (one[key] ?? 0), 0))
        return <tr>
          <td>{database}.{policy}</td><td>{name}</td><td>{[].concat(destinations).join(', ')}</td>
          <td class="n">{sum('pointsWritten')}</td><td class="n">{sum('pointsDropped')}</td><td class="n">{sum('writeFailures')}</td>
          <td class="actions"><Drop kind="subscription" what={name} onClick={() =>
            change('Drop a subscription?', `DROP SUBSCRIPTION ${ident(name)} ON ${ident(database)}.${ident(policy)}`, { done: load })} /></td>
        </tr>
      })}</tbody>
    </table></div>}
    <Form label="New subscription" onSubmit={({ source, name, to }) =>
      change('Send all points on?', `CREATE SUBSCRIPTION ${ident(name)} ON ${source} DESTINATIONS ALL ${text(to)}`, { done: load })}>
      <select name="source" required aria-label="Database and retention policy of the new subscription">
        {sources.map(({ database, name }) => <option value={`${ident(database)}.${ident(name)}`}>{database}.{name}</option>)}
      </select>
      <input name="name" required placeholder="name" aria-label="Name of the new subscription" />
      <input name="to" required placeholder="http://host:8086" aria-label="Where points are sent" pattern="(https?|udp)://.+:\d+" />
    </Form>
  </section>
}

const RIGHTS: Record<string, [boolean, boolean]> = { 'READ': [true, false], 'WRITE': [false, true], 'ALL PRIVILEGES': [true, true], 'ALL': [true, true] }

function Users() {
  const [users, load] = useRows(async () => {
    const all = await rowsOf('SHOW USERS')
    return Promise.all(all.map(async row => {
      const grants = row.admin ? [] : await rowsOf('SHOW GRANTS FOR ' + ident(row.user))
      return { ...row, rights: Object.fromEntries(grants.map(grant => [grant.database, grant.privilege])) }
    }))
  })
  const names = databases.value ?? []
  async function set(user: string, database: string, [reads, writes]: [boolean, boolean]) {
    const privilege = reads && writes ? 'ALL' : reads ? 'READ' : 'WRITE'
    const statement = reads || writes ? `GRANT ${privilege} ON ${ident(database)} TO ${ident(user)}` : `REVOKE ALL ON ${ident(database)} FROM ${ident(user)}`
    await change('Change rights?', statement)
    load()
  }
  return <section>
    <h2>Users {!me.value!.users && <small>nobody is asked for a password: [http] auth-enabled is off</small>}</h2>
    {users.length > 0 && <div class="wide"><table>
      <thead><tr><th>user</th><th>administrator</th>{names.map(name => <th>{name}</th>)}<th><span class="hidden-text">Actions</span></th></tr></thead>
      <tbody>{users.map(({ user, admin, rights }) => <tr key={user}>
        <td><b>{user}</b></td>
        <td><input type="checkbox" checked={admin} disabled={!mayChange.value} aria-label={`${user} is an administrator`} onClick={event => {
          event.preventDefault()
          change('Change rights?', admin ? `REVOKE ALL PRIVILEGES FROM ${ident(user)}` : `GRANT ALL PRIVILEGES TO ${ident(user)}`, { done: load })
        }} /></td>
        {names.map(name => {
          const [reads, writes] = RIGHTS[rights[name]] ?? [false, false]
          if (admin) return <td class="dim">all</td>
          return <td class="rights">
            <label class="tick"><input type="checkbox" checked={reads} disabled={!mayChange.value} aria-label={`${user} reads ${name}`}
              onClick={event => { event.preventDefault(); set(user, name, [!reads, writes]) }} />read</label>
            <label class="tick"><input type="checkbox" checked={writes} disabled={!mayChange.value} aria-label={`${user} writes ${name}`}
              onClick={event => { event.preventDefault(); set(user, name, [reads, !writes]) }} />write</label>
          </td>
        })}
        <td class="actions"><Drop kind="user" what={user} onClick={() => change('Drop a user?', `DROP USER ${ident(user)}`, { name: user, done: load })} /></td>
      </tr>)}</tbody>
    </table></div>}
    <Form label="New user" onSubmit={({ name, password, admin }) =>
      change('Make a user?', `CREATE USER ${ident(name)} WITH PASSWORD ${text(password)}${admin ? ' WITH ALL PRIVILEGES' : ''}`, { done: load })}>
      <input name="name" required placeholder="name" aria-label="Name of the new user" autocomplete="off" />
      <input name="password" type="password" required placeholder="password" aria-label="Password of the new user" autocomplete="new-password" />
      <label class="tick"><input type="checkbox" name="admin" /> administrator</label>
    </Form>
    {users.length > 0 && <Form label="New password" onSubmit={({ name, password }) => change('Change a password?', `SET PASSWORD FOR ${ident(name)} = ${text(password)}`)}>
      <select name="name" aria-label="User who gets a new password">{users.map(({ user }) => <option>{user}</option>)}</select>
      <input name="password" type="password" required placeholder="new password" aria-label="New password" autocomplete="new-password" />
    </Form>}
  </section>
}
