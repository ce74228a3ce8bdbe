// Lists the lines that the server rejected in the last 24 hours, grouped by reason, for editing and retrying.
import { useState } from 'preact/hooks'
import { quoteIdent, query, records } from '../api'
import { formatCount, formatTimestamp } from '../format'
import { withTimestamp } from '../line-protocol'
import { usePolling } from '../repeat'
import { databases, hasPrivilege } from '../session'

export type Draft = { db: string; policy: string; precision: string; text: string }
type Reject = {
  time: string
  reason: string
  line: string
  database: string
  retention_policy: string
  precision: string
  sender: string
}

const POLL_INTERVAL_MS = 5000
const LINES_SHOWN = 20
/** The maximum number of lines that "Edit and retry all" copies into the Write page's text area. */
const RETRY_LINES_MAX = 1000

/**
 * Groups lines by reason, retention policy and precision, so that each group can be retried in one request.
 */
function groupRejects(rejects: Reject[]): Reject[][] {
  const groups = new Map<string, Reject[]>()
  for (const reject of rejects) {
    const key = JSON.stringify([reject.reason, reject.retention_policy, reject.precision])
    groups.set(key, [...(groups.get(key) ?? []), reject])
  }
  return [...groups.values()].sort((a, b) => b.length - a.length)
}

export function Rejects({ db, onEdit }: { db: string; onEdit(draft: Draft): void }) {
  const [rejects, setRejects] = useState<Reject[]>([])
  usePolling(POLL_INTERVAL_MS, () => {
    if (!databases.value?.includes(db) || !hasPrivilege('WRITE', db)) return setRejects([])
    query('SHOW REJECTS ON ' + quoteIdent(db), { times: 'rfc3339', isReadOnly: true }).then(
      result => setRejects(records(result) as Reject[]),
      () => setRejects([]),
    )
  }, [db])
  if (!rejects.length) return null
  const edit = (lines: Reject[]) => {
    const [{ database, retention_policy: policy, precision }] = lines
    const text = lines
      .slice(0, RETRY_LINES_MAX)
      .map(({ line, time }) => withTimestamp(line, Date.parse(time), precision))
      .join('\n')
    onEdit({ db: database, policy, precision, text })
  }
  return (
    <section aria-labelledby="rejected">
      <h2 id="rejected">
        Rejected writes <small>Last 24 hours, grouped by reason</small>
      </h2>
      {groupRejects(rejects).map(lines => (
        <details class="reason" key={lines[0].reason + lines[0].precision}>
          <summary>
            {formatCount(lines.length)} × {lines[0].reason}{' '}
            <small>
              last seen {formatTimestamp(lines[0].time).slice(0, 19)} from{' '}
              {[...new Set(lines.map(({ sender }) => sender))].slice(0, 3).join(', ')}
            </small>
          </summary>
          <ul>
            {lines.slice(0, LINES_SHOWN).map(reject => (
              <li>
                <code>{reject.line}</code>{' '}
                <button class="link" onClick={() => edit([reject])}>
                  Edit and retry
                </button>
              </li>
            ))}
          </ul>
          {lines.length > 1 && (
            <button class="ghost" onClick={() => edit(lines)}>
              Edit and retry all {formatCount(Math.min(lines.length, RETRY_LINES_MAX))}
            </button>
          )}
        </details>
      ))}
    </section>
  )
}
