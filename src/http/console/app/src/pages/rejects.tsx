// Lines that the server refused in the last day, by reason. One click puts them where they can be mended.
import { useState } from 'preact/hooks'
import { ident, query, records } from '../api'
import { count, stamp } from '../format'
import { withTime } from '../line-protocol'
import { useEvery } from '../repeat'
import { databases, may } from '../session'

export type Draft = { db: string; policy: string; precision: string; text: string }
type Reject = { time: string; reason: string; line: string; database: string; retention_policy: string; precision: string; sender: string }

const EVERY_MS = 5000
const LINES_SHOWN = 20
/** Lines put into the field at once. */
const LINES_MENDED = 1000

/** Lines that can be written together: of one reason, to one place, with times of one unit. */
function grouped(all: Reject[]): Reject[][] {
  const groups = new Map<string, Reject[]>()
  for (const one of all) {
    const key = JSON.stringify([one.reason, one.retention_policy, one.precision])
    groups.set(key, [...(groups.get(key) ?? []), one])
  }
  return [...groups.values()].sort((a, b) => b.length - a.length)
}

export function Rejects({ db, onMend }: { db: string; onMend(draft: Draft): void }) {
  const [all, setAll] = useState<Reject[]>([])
  useEvery(EVERY_MS, () => {
    if (!databases.value?.includes(db) || !may('WRITE', db)) return setAll([])
    query('SHOW REJECTS ON ' + ident(db), { hasExactTimes: true, isReadOnly: true }).then(answer => setAll(records(answer) as Reject[]), () => setAll([]))
  }, [db])
  if (!all.length) return null
  const mend = (lines: Reject[]) => {
    const [{ database, retention_policy: policy, precision }] = lines
    const text = lines.slice(0, LINES_MENDED).map(({ line, time }) => withTime(line, Date.parse(time), precision)).join('\n')
    onMend({ db: database, policy, precision, text })
  }
  return <section aria-labelledby="refused">
    <h2 id="refused">Refused <small>in the last day, by reason; mend lines and write them again</small></h2>
    {grouped(all).map(lines => <details class="reason" key={lines[0].reason + lines[0].precision}>
      <summary>{count(lines.length)} × {lines[0].reason} <small>last {stamp(lines[0].time).slice(0, 19)} from {[...new Set(lines.map(({ sender }) => sender))].slice(0, 3).join(', ')}</small></summary>
      <ul>{lines.slice(0, LINES_SHOWN).map(one => <li><code>{one.line}</code> <button class="link" onClick={() => mend([one])}>Mend</button></li>)}</ul>
      {lines.length > 1 && <button class="ghost" onClick={() => mend(lines)}>Mend all {count(Math.min(lines.length, LINES_MENDED))}</button>}
    </details>)}
  </section>
}
