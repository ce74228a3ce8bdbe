//! The schema leases that this node has granted. Core 0 keeps this record.
//!
//! A *schema lease* promises another node that this node acknowledges no change to its series, fields or tag
//! keys before it has notified that node. See decision 018.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::data::NodeId;

/// How long a holder may use a lease, from the time at which it sent the request.
pub(crate) const SCHEMA_LEASE: Duration = Duration::from_millis(500);

/// How long a lease binds its grantor. The margin allows for clocks that run at different rates.
pub(super) const GRANT_NS: u64 = SCHEMA_LEASE.as_nanos() as u64 * 21 / 20;

/// The schema must be unchanged for this long before a lease is granted, so that a stream of new series
/// causes no revocations.
const QUIET_NS: u64 = 1_000_000_000;

// A grant never replaces an unexpired one for another version.
const _: () = assert!(QUIET_NS > GRANT_NS);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grant {
    pub holder: NodeId,
    version: u64,
    pub expiry_ns: u64,
}

#[derive(Default)]
pub(super) struct SchemaGrants {
    /// The schema version at the last request, and the time since which requests have seen it.
    observed: Option<(u64, u64)>,
    grants: BTreeMap<NodeId, Grant>,
}

impl SchemaGrants {
    /// Grants or renews a lease on the current schema `version`, unless that is too recent.
    pub(super) fn grant(&mut self, holder: NodeId, version: u64, now_ns: u64) -> bool {
        self.observed.take_if(|(observed, _)| *observed != version);
        let (_, since_ns) = *self.observed.get_or_insert((version, now_ns));
        let is_quiet = now_ns >= since_ns + QUIET_NS;
        if is_quiet {
            self.grants.insert(holder, Grant { holder, version, expiry_ns: now_ns + GRANT_NS });
        }
        is_quiet
    }

    /// Returns the unexpired leases on other versions than the current one.
    pub(super) fn outdated(&mut self, version: u64, now_ns: u64) -> Vec<Grant> {
        self.grants.retain(|_, grant| now_ns < grant.expiry_ns);
        self.grants.values().filter(|grant| grant.version != version).copied().collect()
    }

    /// Forgets a lease that its holder has given up.
    pub(super) fn remove(&mut self, revoked: Grant) {
        self.grants.retain(|_, grant| *grant != revoked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLDER: NodeId = NodeId(2);

    #[test]
    fn changing_schema_gets_no_lease() {
        let mut grants = SchemaGrants::default();
        assert!((0..10).all(|step| !grants.grant(HOLDER, step / 2, step * QUIET_NS / 2)));
        assert!(grants.grant(HOLDER, 4, 5 * QUIET_NS));
    }

    #[test]
    fn late_confirmation_does_not_remove_a_newer_lease() {
        let mut grants = SchemaGrants::default();
        let mut obtain = |version, now_ns| {
            grants.grant(HOLDER, version, now_ns - QUIET_NS);
            assert!(grants.grant(HOLDER, version, now_ns));
            assert_eq!(grants.outdated(version, now_ns), []);
            grants.outdated(version + 1, now_ns)[0]
        };
        let (old, new) = (obtain(1, QUIET_NS), obtain(2, 2 * QUIET_NS));
        grants.remove(old);
        assert_eq!(grants.outdated(3, new.expiry_ns - 1), [new]);
        assert_eq!(grants.outdated(3, new.expiry_ns), []);
    }
}
