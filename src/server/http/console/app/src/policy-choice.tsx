// Retention policy controls. An empty name means the database's default policy.
import { useEffect, useState } from 'preact/hooks'
import { navigate } from './address'
import { quoteIdent, query } from './api'
import { type Policy, policies } from './schema'
import { databases, hasPrivilege } from './session'

/**
 * Lists a database's retention policies. The list is empty while loading, or if the user lacks the READ
 * privilege.
 */
function usePolicies(db: string): Policy[] {
  const [loaded, setLoaded] = useState<{ db: string; allPolicies: Policy[] }>({ db, allPolicies: [] })
  useEffect(() => {
    let isCurrent = true
    if (databases.value?.includes(db) && hasPrivilege('READ', db))
      policies(db).then(
        allPolicies => isCurrent && setLoaded({ db, allPolicies }),
        () => {},
      )
    return () => {
      isCurrent = false
    }
  }, [db, databases.value])
  return loaded.db === db ? loaded.allPolicies : []
}

/** Renders the policy selector, or nothing if there is only the default policy. */
export function PolicyPicker({ db, rp, onChange }: { db: string; rp: string; onChange(rp: string): void }) {
  const allPolicies = usePolicies(db)
  const defaultName = allPolicies.find(policy => policy.isDefault)?.name
  const others = [...new Set([...allPolicies.map(policy => policy.name), rp])].filter(
    name => name && name !== defaultName,
  )
  if (!others.length) return null
  return (
    <label class="choice policy">
      <span class="hidden-text">Retention policy</span>
      <select
        title="Retention policy"
        value={rp === defaultName ? '' : rp}
        onChange={event => onChange(event.currentTarget.value)}
      >
        <option value="">{defaultName ? `${defaultName} (default)` : 'Default policy'}</option>
        {others.map(name => (
          <option value={name}>{name}</option>
        ))}
      </select>
    </label>
  )
}

/** Links from an empty view to the other retention policies that have data. */
export function OtherPolicies({ db, rp }: { db: string; rp: string }) {
  const allPolicies = usePolicies(db)
  const [policiesWithData, setPoliciesWithData] = useState<string[]>([])
  useEffect(() => {
    setPoliciesWithData([])
    const others = allPolicies
      .filter(policy => (rp ? policy.name !== rp : !policy.isDefault))
      .map(policy => policy.name)
    if (!others.length) return
    const controller = new AbortController()
    const q = others
      .map(name => `SHOW MEASUREMENTS ON ${quoteIdent(db)}.${quoteIdent(name)} LIMIT 1`)
      .join('; ')
    query(q, { signal: controller.signal, isReadOnly: true }).then(
      result => setPoliciesWithData(result.series.map(series => others[series.statement!])),
      () => {},
    )
    return () => controller.abort()
  }, [db, rp, JSON.stringify(allPolicies)])
  if (!policiesWithData.length) return null
  return (
    <p class="notice">
      Other retention policies have data:
      {policiesWithData.map(name => (
        <>
          {' '}
          <button class="link" onClick={() => navigate({ db, rp: name })}>
            Show {name}
          </button>
        </>
      ))}
    </p>
  )
}
