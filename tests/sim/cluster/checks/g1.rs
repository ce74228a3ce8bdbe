//! G1: an acknowledged write survives as long as one replica that stored it keeps its disk. At `any`, a hint
//! counts as such a replica.

use super::{DurablePoints, Verdict};
use crate::cluster::audit::Audit;
use crate::cluster::history::History;

/// Checks that some disk has each write, in a replica or a hint.
pub fn check_any_copy(audit: &Audit, history: &History, durable: &DurablePoints<'_>) -> Verdict {
    for (written, shard) in durable {
        let exists = audit.disks.iter().map(|disk| &disk.contents).any(|contents| {
            history.may_contain(&contents.values, *written)
                || contents.unreadable.contains(&shard.id)
                || contents.hint_targets(*written).next().is_some()
        });
        if !exists {
            return Err(format!("no disk has {written}, although no fault destroyed its last copy"));
        }
    }
    Ok(())
}

/// Checks that each write has reached an owner by the end of the run.
pub fn check_owners(audit: &Audit, history: &History) -> Verdict {
    for (written, shard) in history.durable(&audit.meta) {
        let exists = audit.serving(shard).map(|node| &audit.disks[node].contents).any(|contents| {
            history.may_contain(&contents.values, written) || contents.unreadable.contains(&shard.id)
        });
        if !exists {
            return Err(format!("no owner has {written}, although no fault destroyed its last copy"));
        }
    }
    Ok(())
}
