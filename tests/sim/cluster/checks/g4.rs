//! G4: after a delete or drop is acknowledged, no response without a warning contains the deleted data, and
//! no repair brings it back.

use super::{Response, Verdict};
use crate::cluster::audit::Audit;
use crate::cluster::history::{Action, History, Key, OperationId, Written};

pub fn check_response(history: &History, response: &Response) -> Verdict {
    for (key, id) in &response.values {
        if let Some((written, delete)) = deleted_by(history, *key, *id, response.start_ns.saturating_sub(1))
            && response.vouches_for(key.time())
        {
            return Err(format!("{response} returns {written}, which delete #{delete} removed"));
        }
    }
    Ok(())
}

/// Checks the owners' disks at the end of the run.
pub fn check_owners(audit: &Audit, history: &History, now_ns: u64) -> Verdict {
    for (node, disk) in audit.disks.iter().enumerate() {
        for (key, id) in &disk.contents.values {
            if let Some((written, delete)) = deleted_by(history, *key, *id, now_ns)
                && let Some(shard) = key.shard(&audit.meta)
                && audit.serving(shard).any(|owner| owner == node)
            {
                return Err(format!(
                    "node {} still stores {written}, which delete #{delete} removed",
                    node + 1
                ));
            }
        }
    }
    Ok(())
}

/// Returns a value's write and a delete, acknowledged by `time_ns`, that must have removed it. A write that
/// failed may take effect at any later time.
fn deleted_by(
    history: &History,
    key: Key,
    id: OperationId,
    time_ns: u64,
) -> Option<(Written<'_>, OperationId)> {
    let written = history.origin(key, id).filter(|written| written.write.is_acknowledged)?;
    let (delete, _) = history.removals().find(|(_, removal)| {
        let applies = match &removal.action {
            Action::Delete { undone, .. } => {
                removal.deletes(key) && written.point.shard.is_some_and(|shard| !undone.contains(&shard))
            }
            _ => true,
        };
        applies && removal.acknowledged_by(time_ns) && written.write.precedes(removal)
    })?;
    Some((written, delete))
}
