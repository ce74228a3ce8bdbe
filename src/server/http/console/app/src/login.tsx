// The login form, which replaces the browser's basic authentication dialog.
import { useState } from 'preact/hooks'
import { basicAuth, quoteIdent, authHeader, query, fetchJson, quoteString } from './api'
import { type Session, loadSession } from './session'

/** Logs in with a password or a token. Returns an error message, or an empty string on success. */
async function logIn(user: string, password: string): Promise<string> {
  authHeader.value = basicAuth(user, password)
  try {
    await fetchJson<Session>('me')
  } catch (error) {
    authHeader.value = null
    return (error as { status?: number }).status === 401
      ? `Invalid ${user ? 'username or password' : 'or expired token'}.`
      : (error as Error).message
  }
  sessionStorage.setItem('tidemark-login', authHeader.value)
  await loadSession()
  return ''
}

/** Shows the login form. If `isFirstUser` is set, no users exist yet and the form creates an admin user. */
export function Login({ isFirstUser }: { isFirstUser: boolean }) {
  const [error, setError] = useState('')
  return (
    <form
      class="login"
      onSubmit={async event => {
        event.preventDefault()
        const form = new FormData(event.currentTarget)
        const [user, password] = [String(form.get('user')), String(form.get('password'))]
        try {
          if (isFirstUser)
            await query(
              `CREATE USER ${quoteIdent(user)} WITH PASSWORD ${quoteString(password)} WITH ALL PRIVILEGES`,
            )
          setError(await logIn(user, password))
        } catch (error) {
          setError((error as Error).message)
        }
      }}
    >
      <h1>Tidemark</h1>
      {isFirstUser && <p>Authentication is enabled, but no users exist. Create the first admin user.</p>}
      <label class="field">
        Username
        <input
          name="user"
          autocomplete="username"
          placeholder={isFirstUser ? undefined : 'not needed with a token'}
          autofocus
          required={isFirstUser}
        />
      </label>
      <label class="field">
        {isFirstUser ? 'Password' : 'Password or token'}
        <input
          name="password"
          type="password"
          autocomplete={isFirstUser ? 'new-password' : 'current-password'}
          required
        />
      </label>
      {error && (
        <p class="error" role="alert">
          {error}
        </p>
      )}
      <button class="main big">{isFirstUser ? 'Create admin user' : 'Log in'}</button>
    </form>
  )
}
