// A link that opens a listed query in Explore.
import { link } from './address'

/** Returns false for statements that the server truncated or redacted, because they no longer parse. */
export const isRunnable = (q: string) => !q.endsWith('…') && !q.includes('[REDACTED]')

export const OpenQuery = ({ q, db, rp = '' }: { q: string; db: string; rp?: string }) =>
  isRunnable(q) ? (
    <a class="ghost" href={link({ page: 'explore', db, rp, q })}>
      Open
    </a>
  ) : null
