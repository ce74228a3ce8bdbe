// Controls for choosing a retention policy. An empty name stands for the database's default policy.
import { useEffect, useState } from 'preact/hooks'
import { go } from './address'
import { ident, query } from './api'
import { type Policy, policies } from './schema'
import { databases, may } from './session'

/** Lists a database's policies. The list is empty while it loads, and for a user who may not read it. */
function usePolicies(db: string): Policy[] {
  const [loaded, setLoaded] = useState<{ db: string; all: Policy[] }>({ db, all: [] })
  useEffect(() => {
    let isCurrent = true
    if (databases.value?.includes(db) && may('READ', db)) policies(db).then(all => isCurrent && setLoaded({ db, all }), () => {})
    return () => { isCurrent = false }
  }, [db, databases.value])
  return loaded.db === db ? loaded.all : []
}

/** Shown only if there is something to choose. */
export function PolicyChoice({ db, rp, onChange }: { db: string; rp: string; onChange(rp: string): void }) {
  const all = usePolicies(db)
  const standard = all.find(policy => policy.isDefault)?.name
  const others = [...new Set([...all.map(policy => policy.name), rp])].filter(name => name && name !== standard)
  if (!others.length) return null
  return <label class="choice policy"><span class="hidden-text">Retention policy</span>
    <select title="Retention policy" value={rp === standard ? '' : rp} onChange={event => onChange(event.currentTarget.value)}>
      <option value="">{standard ? `${standard} (default)` : 'Default policy'}</option>
      {others.map(name => <option value={name}>{name}</option>)}
    </select>
  </label>
}

/** Points from an empty view to the other policies that hold data. */
export function OtherPolicies({ db, rp }: { db: string; rp: string }) {
  const all = usePolicies(db)
  const [found, setFound] = useState<string[]>([])
  useEffect(() => {
    setFound([])
    const others = all.filter(policy => (rp ? policy.name !== rp : !policy.isDefault)).map(policy => policy.name)
    if (!others.length) return
    const stop = new AbortController()
    const q = others.map(name => `SHOW MEASUREMENTS ON ${ident(db)}.${ident(name)} LIMIT 1`).join('; ')
    query(q, { signal: stop.signal, isReadOnly: true }).then(answer => setFound(answer.series.map(one => others[one.statement!])), () => {})
    return () => stop.abort()
  }, [db, rp, JSON.stringify(all)])
  if (!found.length) return null
  return <p class="notice">Other retention policies have data:
    {found.map(name => <> <button class="link" onClick={() => go({ db, rp: name })}>Show {name}</button></>)}</p>
}
