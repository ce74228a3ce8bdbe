//! `tidemarkd cluster repair`: verifies the selected shards now, in order of id and one page per request.
//!
//! The cursor is the only state between requests, so any node can continue, and a request can be repeated.
//! Shards that are created after the first request are not selected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;

use tidemark_engine::data::{ShardId, ShardRef};
use tidemark_engine::task::{YieldBudget, join_all};
use tidemark_meta::repair_report::{RepairReport, UnverifiedShard};
use tidemark_meta::{ClusterMeta, Feature, MetaError, ShardGroupInfo};
use tidemark_runtime::PlainError;

use super::replicas::Replicas;
use super::verification::{Verdict, Verification};
use crate::cluster::Nodes;
use crate::cores::Cores;

/// A page starts shards until it has this many or this time has passed, and then finishes them.
const PAGE_SHARDS_MAX: usize = 1_000;
const PAGE_NS: u64 = 2_000_000_000;

/// The number of shards that are verified at once. Each has one small request in flight per replica.
const CONCURRENT_SHARDS: usize = 16;

/// After this many shards have waited in vain, the rest get one attempt each. A cause that affects thousands
/// of shards then costs minutes instead of days.
const TIMEOUTS_MAX: u64 = 4 * CONCURRENT_SHARDS as u64;

/// Estimated CPU time to select one shard, in nanoseconds.
const SELECT_NS: u64 = 100;

/// The default selects all shards.
#[derive(Debug, Clone, Copy, Default)]
pub struct Selection<'a> {
    pub database: Option<&'a str>,
    pub shard: Option<ShardId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairError {
    /// The selection or the cursor is wrong.
    Invalid(String),
    UpgradeIncomplete,
    /// The cursor is from a node with newer metadata. The caller may retry.
    MetadataBehind,
}

impl fmt::Display for RepairError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(reason) => f.write_str(reason),
            Self::UpgradeIncomplete => write!(f, "{}", MetaError::UpgradeIncomplete),
            Self::MetadataBehind => f.write_str("this node does not know all selected shards yet"),
        }
    }
}

/// The remaining shards have ids above `after`, up to and including `last`.
struct Cursor {
    after: u64,
    last: u64,
    timeouts: u64,
}

impl Cursor {
    fn parse(text: &str) -> Result<Self, RepairError> {
        match Vec::from_iter(text.splitn(3, '-').map(str::parse))[..] {
            [Ok(after), Ok(last), Ok(timeouts)] => Ok(Self { after, last, timeouts }),
            _ => Err(RepairError::Invalid(format!("cursor must be `next` of the previous response: {text}"))),
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.after, self.last, self.timeouts)
    }
}

/// Where a shard belongs.
struct Location<'a> {
    database: &'a str,
    policy: &'a str,
    group: &'a ShardGroupInfo,
}

/// Verifies and repairs one page of shards. `cursor` is [`RepairReport::next`] of the previous page, and
/// [`RepairReport::append`] adds up the pages. If the future is dropped, requested repairs still run.
pub async fn repair_page(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    selection: Selection<'_>,
    cursor: Option<&str>,
) -> Result<RepairReport, RepairError> {
    let cursor = cursor.map(Cursor::parse).transpose()?;
    let may_omit_shards = cursor.is_none() && !cores.confirm_lease().await;
    cores.catch_up().await;
    let meta = cores.view().current();
    if meta.nodes.len() > 1 && !meta.supports(Feature::Operations) {
        return Err(RepairError::UpgradeIncomplete);
    }
    let is_first = cursor.is_none();
    let mut cursor = cursor.unwrap_or(Cursor { after: 0, last: meta.last_shard_id, timeouts: 0 });
    if meta.last_shard_id < cursor.last {
        return Err(RepairError::MetadataBehind);
    }
    let (page, remaining) = select(&meta, selection, &cursor).await;
    if is_first && page.is_empty() {
        check_empty_selection(&meta, selection).map_err(|error| RepairError::Invalid(error.into()))?;
    }
    let mut report = RepairReport { remaining, may_omit_shards, ..RepairReport::default() };
    for (id, verdict) in verify(cores, nodes, &page, cursor.timeouts < TIMEOUTS_MAX).await {
        cursor.after = id.0;
        cursor.timeouts = cursor.timeouts.saturating_add(matches!(verdict, Verdict::TimedOut(_)).into());
        record(&mut report, id, &page[&id], verdict);
    }
    report.next = (report.remaining > 0).then(|| cursor.to_string());
    Ok(report)
}

/// Returns the first of the remaining shards, and the number of all of them.
async fn select<'a>(
    meta: &'a ClusterMeta,
    selection: Selection<'_>,
    cursor: &Cursor,
) -> (BTreeMap<ShardId, Location<'a>>, u64) {
    let (mut page, mut count, yield_budget) = (BTreeMap::new(), 0, YieldBudget::new());
    let is_selected = |id: &ShardId| {
        cursor.after < id.0 && id.0 <= cursor.last && selection.shard.is_none_or(|it| it == *id)
    };
    for database in meta.databases.iter().filter(|it| selection.database.is_none_or(|name| name == it.name)) {
        for policy in &database.retention_policies {
            for group in policy.live_groups() {
                for id in group.shards.iter().map(|shard| shard.id).filter(is_selected) {
                    count += 1;
                    page.insert(id, Location { database: &database.name, policy: &policy.name, group });
                    if page.len() > PAGE_SHARDS_MAX {
                        page.pop_last();
                    }
                }
                yield_budget.consume(SELECT_NS * group.shards.len() as u64).await;
            }
        }
    }
    (page, count)
}

/// Fails if a selection is empty because it names something that does not exist.
fn check_empty_selection(meta: &ClusterMeta, selection: Selection<'_>) -> Result<(), PlainError> {
    match (selection.database, selection.shard) {
        (Some(name), _) if meta.database(name).is_none() => {
            Err(format!("database not found: {name:?}").into())
        }
        (Some(name), Some(id)) => {
            Err(format!("database {name:?} has no shard {}; see SHOW SHARDS", id.0).into())
        }
        (None, Some(id)) => Err(format!("the cluster has no shard {}; see SHOW SHARDS", id.0).into()),
        (_, None) => Ok(()),
    }
}

/// Returns the verdicts of the first shards of `page`, without gaps.
async fn verify(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    page: &BTreeMap<ShardId, Location<'_>>,
    may_wait: bool,
) -> BTreeMap<ShardId, Verdict> {
    let (queue, repair_seen_ns) = (RefCell::new(page.iter()), Cell::new(0));
    let deadline_ns = cores.runtime().monotonic_ns() + PAGE_NS;
    let next = || (cores.runtime().monotonic_ns() < deadline_ns).then(|| queue.borrow_mut().next()).flatten();
    let workers = (0..CONCURRENT_SHARDS).map(|_| async {
        let mut verdicts = Vec::new();
        while let Some((id, location)) = next() {
            let replicas =
                Replicas { cores, nodes, shard: ShardRef { shard: *id, group: location.group.id } };
            verdicts.push((*id, Verification::new(replicas, &repair_seen_ns).run(may_wait).await));
            futures_lite::future::yield_now().await;
        }
        verdicts
    });
    join_all(workers.collect()).await.into_iter().flatten().collect()
}

fn record(report: &mut RepairReport, id: ShardId, location: &Location<'_>, verdict: Verdict) {
    report.remaining -= 1;
    match verdict {
        Verdict::Verified { is_repaired, is_written } => {
            report.verified += 1;
            report.repaired += u64::from(is_repaired);
            report.being_written += u64::from(is_written);
        }
        Verdict::Dropped => {}
        Verdict::Failed(reason) | Verdict::TimedOut(reason) => report.unverified.push(UnverifiedShard {
            id: id.0,
            database: location.database.to_owned(),
            retention_policy: location.policy.to_owned(),
            start: location.group.start,
            end: location.group.end,
            reason,
        }),
    }
}
