// Who somebody is. The browser's own dialogue never opens.
import { useState } from 'preact/hooks'
import { basic, ident, login, query, tell, text } from './api'
import { type Me, begin } from './session'

async function enter(user: string, password: string): Promise<string> {
  login.value = basic(user, password)
  try {
    await tell<Me>('me')
  } catch (error) {
    login.value = null
    return (error as { status?: number }).status === 401 ? 'User or password is wrong.' : (error as Error).message
  }
  sessionStorage.setItem('tidemark-login', login.value)
  await begin()
  return ''
}

/** `isFirst`: there are no users yet, and the first one is an administrator. */
export function Login({ isFirst }: { isFirst: boolean }) {
  const [error, setError] = useState('')
  return <form class="login" onSubmit={async event => {
    event.preventDefault()
    const given = new FormData(event.currentTarget)
    const [user, password] = [String(given.get('user')), String(given.get('password'))]
    try {
      if (isFirst) await query(`CREATE USER ${ident(user)} WITH PASSWORD ${text(password)} WITH ALL PRIVILEGES`)
      setError(await enter(user, password))
    } catch (error) {
      setError((error as Error).message)
    }
  }}>
    <h1>Tidemark</h1>
    {isFirst && <p>This server asks who somebody is, and nobody is known yet. Make the first administrator.</p>}
    <label class="field">User<input name="user" autocomplete="username" autofocus required /></label>
    <label class="field">Password<input name="password" type="password" autocomplete={isFirst ? 'new-password' : 'current-password'} required /></label>
    {error && <p class="error" role="alert">{error}</p>}
    <button class="main big">{isFirst ? 'Make it' : 'Log in'}</button>
  </form>
}
