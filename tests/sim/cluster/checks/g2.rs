//! G2: the engine never discards an acknowledged value. Only a later write, a delete or a drop removes it.

use std::fmt::Display;

use super::{DurablePoints, Verdict};
use crate::cluster::audit::Audit;
use crate::cluster::disks::Contents;
use crate::cluster::history::{History, Values};

/// Checks the change of a disk that no fault has touched since it held `previous`. G6 covers the loss of a
/// whole replica.
pub fn check_disk(
    audit: &Audit,
    history: &History,
    durable: &DurablePoints<'_>,
    node: usize,
    previous: &Contents,
) -> Verdict {
    let (record, name) = (&audit.disks[node], format!("the disk of node {}", node + 1));
    let contents = &record.contents;
    if audit.corrupt_ns.is_none() && !contents.unreadable.is_empty() {
        return Err(format!(
            "{name} has unreadable shards, but nothing was corrupted: {:?}",
            contents.unreadable
        ));
    }
    for (written, shard) in durable {
        let key = written.point.key;
        if previous.values.get(&key) == Some(&written.id)
            && !history.may_contain(&contents.values, *written)
            && record.served.contains(&shard.id)
            && audit.serving(shard).any(|owner| owner == node)
            && contents.nonempty.contains(&shard.id)
            && !contents.unreadable.contains(&shard.id)
            && !previous.unreadable.contains(&shard.id)
        {
            return Err(format!("{name} had {written}, but now has {:?}", contents.values.get(&key)));
        }
    }
    check_origins(history, &contents.values, &name)
}

/// Checks that a client wrote each value to the point that has it.
pub fn check_origins(history: &History, values: &Values, source: &dyn Display) -> Verdict {
    match values.iter().find(|(key, id)| history.origin(**key, **id).is_none()) {
        Some((key, id)) => Err(format!("{source} has the value {id} for {key}, which no client wrote")),
        None => Ok(()),
    }
}
