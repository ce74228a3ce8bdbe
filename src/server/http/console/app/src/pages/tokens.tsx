// The tokens on the Manage page. A new token's secret is only in this component's state, never in storage.
import { useState } from 'preact/hooks'
import { DropButton, Form, type Row, queryRows, useRows } from '../admin'
import { quoteIdent, records } from '../api'
import { confirmAndRun } from '../dialog'
import { formatCount, formatTimestamp, toEpochMs } from '../format'
import { copyToClipboard } from '../session'

/** The maximum number of tokens listed. A fleet of devices has thousands. */
const SHOWN_MAX = 100

type Created = { user: string; name: string; secret: string }

export function Tokens({ users }: { users: Row[] }) {
  // Dropping a user drops its tokens.
  const [tokens, load] = useRows(() => queryRows('SHOW TOKENS'), [users])
  const [created, setCreated] = useState<Created | null>(null)
  const [search, setSearch] = useState('')
  const needle = search.toLowerCase()
  const matches = tokens.filter(({ user, name }) => `${user}\n${name}`.toLowerCase().includes(needle))

  async function create({ user, name, duration }: Record<string, string>) {
    const lifetime = duration ? ` WITH DURATION ${duration}` : ''
    const isCreated = await confirmAndRun(
      'Create token?',
      `CREATE TOKEN ${quoteIdent(name)} FOR ${quoteIdent(user)}${lifetime}`,
      { onSuccess: result => setCreated({ user, name, secret: records(result)[0].token }) },
    )
    // The token may exist even after an error.
    load()
    return isCreated
  }
  const drop = (user: string, name: string) =>
    confirmAndRun('Drop token?', `DROP TOKEN ${quoteIdent(name)} FOR ${quoteIdent(user)}`, {
      onSuccess() {
        if (created?.user === user && created.name === name) setCreated(null)
        load()
      },
    })

  return (
    <section>
      <h2>
        Tokens <small>A token has its user's privileges, and can be dropped alone.</small>
      </h2>
      {(tokens.length > SHOWN_MAX || search) && (
        <div class="bar">
          <input
            type="search"
            aria-label="Search tokens"
            placeholder="Search"
            value={search}
            onInput={event => setSearch(event.currentTarget.value)}
          />
          <span class="dim">
            Showing {Math.min(matches.length, SHOWN_MAX)} of {formatCount(tokens.length)}
          </span>
        </div>
      )}
      {!tokens.length ? (
        <p class="dim">No tokens.</p>
      ) : (
        <div class="wide">
          <table>
            <thead>
              <tr>
                <th>User</th>
                <th>Name</th>
                <th>Created</th>
                <th>Expires</th>
                <th>
                  <span class="hidden-text">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>
              {matches.slice(0, SHOWN_MAX).map(({ user, name, created, expires }) => (
                <tr key={JSON.stringify([user, name])}>
                  <td>{user}</td>
                  <td>
                    <b>{name}</b>
                  </td>
                  <td>{formatTimestamp(created).slice(0, 19)}</td>
                  <td>
                    {expires ? formatTimestamp(expires).slice(0, 19) : 'never'}
                    {expires && toEpochMs(expires) <= Date.now() && <span class="bad"> expired</span>}
                  </td>
                  <td class="actions">
                    <DropButton kind="token" target={`${name} of ${user}`} onClick={() => drop(user, name)} />
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      {created && <Secret {...created} onDone={() => setCreated(null)} />}
      <Form label="Create token" onSubmit={create}>
        <select name="user" required aria-label="New token user">
          {users.map(({ user }) => (
            <option value={user}>{user}</option>
          ))}
        </select>
        <input name="name" required placeholder="name" aria-label="New token name" autocomplete="off" />
        <input
          name="duration"
          placeholder="lifetime, such as 90d"
          aria-label="New token lifetime (optional)"
          pattern="\d+[smhdw]|INF"
        />
      </Form>
    </section>
  )
}

const Secret = ({ user, name, secret, onDone }: Created & { onDone(): void }) => (
  <div class="notice" role="status">
    Copy the token <b>{name}</b> of <b>{user}</b> now. It cannot be shown again.
    <div class="bar new">
      <code class="secret">{secret}</code>
      <button class="ghost" onClick={() => copyToClipboard(secret, 'Token')}>
        Copy token
      </button>
      <button class="ghost" onClick={onDone}>
        Hide token
      </button>
    </div>
  </div>
)
