// The link from a listed query to Explore.
import { link } from './address'

/** The server cuts long statements short and redacts passwords. Neither kind of text parses. */
export const isRunnable = (q: string) => !q.endsWith('…') && !q.includes('[REDACTED]')

export const OpenQuery = ({ q, db, rp = '' }: { q: string; db: string; rp?: string }) =>
  isRunnable(q) ? <a class="ghost" href={link({ page: 'explore', db, rp, q })}>Open</a> : null
