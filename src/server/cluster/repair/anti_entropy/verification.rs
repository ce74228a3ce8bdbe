//! Verifies one shard for `cluster repair`, and waits for the repairs that this causes.
//!
//! Each attempt verifies the files of the serving replicas that still need it, and compares their digests.
//! Equal digests are proof at any time. Unequal ones go through the rules of a scheduled check. A joining
//! owner is not examined, because it verifies its copy as it arrives.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::data::NodeId;
use tidemark_engine::store::Digest;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, LossCause, LossReport, ShardInfo};

use super::compare::{Digests, History, Outcome, are_equal};
use super::replicas::Replicas;
use crate::cluster::repair::shard_files::ReplicaError;
use crate::cores::ReplicaCheck;

const SECOND_NS: u64 = 1_000_000_000;

/// The delay between two attempts doubles, up to about the time that a watermark needs to pass a write.
const DELAY_MIN_NS: u64 = SECOND_NS / 4;
const DELAY_MAX_NS: u64 = 4 * SECOND_NS;

/// How long a shard waits while no repair is running. It is twice the tracker's longest delay.
const IDLE_WAIT_MAX_NS: u64 = 60 * SECOND_NS;

/// How long it waits in all, because a repair that keeps failing may always be running.
const WAIT_MAX_NS: u64 = 3_600 * SECOND_NS;

/// How long an owner may be down, as for a restart. It counts from the failure, so that only the first of its
/// shards wait.
const DOWNTIME_MAX_NS: u64 = 10 * SECOND_NS;

/// A time range is being written once this many comparisons have found new writes in it. A single write must
/// not hide a difference.
const WRITTEN_COMPARISONS: u32 = 2;

pub(super) enum Verdict {
    /// If `is_written`, some time ranges are only known to have the same batches on all replicas.
    Verified {
        is_repaired: bool,
        is_written: bool,
    },
    Dropped,
    Failed(String),
    TimedOut(String),
}

/// Why an attempt has not verified the shard.
enum Setback {
    Temporary(String),
    /// A replica has not responded, so the attempt itself counts as waiting.
    Unavailable(String),
    Permanent(String),
}

pub(super) struct Verification<'a> {
    replicas: Replicas<'a>,
    /// When any shard of the page was last seen in a repair, behind which this one may be queued.
    repair_seen_ns: &'a Cell<u64>,
    /// The owners whose files have been verified.
    intact: BTreeSet<NodeId>,
    history: History,
    written_comparisons: u32,
    was_corrupt: bool,
    was_different: bool,
}

impl<'a> Verification<'a> {
    pub(super) fn new(replicas: Replicas<'a>, repair_seen_ns: &'a Cell<u64>) -> Self {
        let (intact, history, written_comparisons, was_corrupt, was_different) = Default::default();
        Self { replicas, repair_seen_ns, intact, history, written_comparisons, was_corrupt, was_different }
    }

    /// Makes only one attempt unless `may_wait`.
    pub(super) async fn run(mut self, may_wait: bool) -> Verdict {
        let (mut delay_ns, mut idle_ns, mut waited_ns) = (DELAY_MIN_NS, 0, 0);
        loop {
            let Some(info) = self.replicas.info() else { return Verdict::Dropped };
            let started_ns = self.now_ns();
            let result = self.attempt(&info).await;
            let Some(latest) = self.replicas.info() else { return Verdict::Dropped };
            let (reason, wait_ns) = match result {
                _ if !latest.serving_replicas().eq(info.serving_replicas()) => {
                    ("the shard is changing owners".to_owned(), delay_ns)
                }
                Ok(()) => return self.conclude(&info).await,
                Err(Setback::Permanent(reason)) => return Verdict::Failed(reason),
                Err(Setback::Temporary(reason)) => (reason, delay_ns),
                Err(Setback::Unavailable(reason)) => (reason, delay_ns + self.now_ns() - started_ns),
            };
            if !may_wait || idle_ns >= IDLE_WAIT_MAX_NS || waited_ns >= WAIT_MAX_NS {
                return Verdict::TimedOut(reason);
            }
            self.replicas.cores.runtime().sleep(Duration::from_nanos(delay_ns)).await;
            idle_ns += if self.repair_seen_ns.get() < started_ns { wait_ns } else { 0 };
            (waited_ns, delay_ns) = (waited_ns + wait_ns, DELAY_MAX_NS.min(2 * delay_ns));
        }
    }

    async fn attempt(&mut self, info: &ShardInfo) -> Result<(), Setback> {
        // The files of the other owners are worth verifying even if one is down.
        let verified = self.verify_files(info).await;
        let down = info.serving_replicas().filter_map(|node| Some((self.downtime_ns(node)?, node)));
        if let Some((downtime_ns, node)) = down.max() {
            let setback = if downtime_ns < DOWNTIME_MAX_NS { Setback::Temporary } else { Setback::Permanent };
            return Err(setback(format!("node {} is unreachable", self.replicas.name(node))));
        }
        verified?;
        if !info.serving_replicas().all(|node| self.intact.contains(&node)) {
            return Err(Setback::Temporary("an owner was unreachable".to_owned()));
        }
        match info.serving_replicas().count() {
            0 => Err(Setback::Permanent("no owner has a complete replica".to_owned())),
            1 => Ok(()),
            _ => self.compare(info).await,
        }
    }

    /// Verifies the reachable replicas that are not known to be intact.
    async fn verify_files(&mut self, info: &ShardInfo) -> Result<(), Setback> {
        let reachable = info.owners.iter().map(|it| it.node).filter(|it| self.downtime_ns(*it).is_none());
        let replicas = self.replicas;
        let states = reachable
            .map(async |node| (node, replicas.call::<(bool, bool)>(node, ReplicaCheck::State).await));
        let states = join_all(states.collect()).await;
        let (mut unverified, mut setbacks) = (Vec::new(), Vec::new());
        for (node, state) in states {
            if matches!(state, Ok((_, true))) {
                self.repair_seen_ns.set(self.now_ns());
            }
            match state {
                _ if !info.serving_replicas().any(|serving| serving == node) => _ = self.intact.remove(&node),
                Err(error) => setbacks.push(self.classify(info, error)),
                Ok((true, _)) => setbacks.push(self.record_corruption(info, node)),
                Ok((_, true)) => {
                    let node = replicas.name(node);
                    setbacks.push(Setback::Temporary(format!("node {node} is still repairing it")))
                }
                Ok(_) => unverified.extend((!self.intact.contains(&node)).then_some(node)),
            }
        }
        let results = join_all(unverified.iter().map(|node| replicas.verify_files(*node)).collect()).await;
        for (node, result) in unverified.into_iter().zip(results) {
            match result {
                Ok(()) => _ = self.intact.insert(node),
                Err(error) => setbacks.push(self.classify(info, error)),
            }
        }
        setbacks.into_iter().max_by_key(|it| matches!(it, Setback::Permanent(_))).map_or(Ok(()), Err)
    }

    async fn compare(&mut self, info: &ShardInfo) -> Result<(), Setback> {
        let (replicas, obstacle) = (self.replicas, self.replicas.obstacle(info));
        let digests =
            join_all(info.serving_replicas().map(|node| fetch_digest(replicas, node)).collect()).await;
        let digests: Result<Digests, _> = digests.into_iter().collect();
        let digests = digests.map_err(|error| self.classify(info, error))?;
        if are_equal(&digests) {
            if self.history.is_merging {
                // This ends the merge. If it fails, the next scheduled check does.
                let _ = replicas.compare(info, &mut self.history, digests).await;
            }
            return Ok(());
        }
        let unequal =
            |reason: &str| Err(Setback::Temporary(format!("the replicas are unequal, and {reason}")));
        if let Some(obstacle) = obstacle.or_else(|| replicas.obstacle(info)) {
            return unequal(&obstacle);
        }
        if replicas.info().as_ref() != Some(info) {
            return unequal("the shard is changing owners");
        }
        let outcome = replicas.compare(info, &mut self.history, digests).await;
        match outcome.map_err(|error| self.classify(info, error))? {
            Outcome::Different(_) => (self.was_different, self.written_comparisons) = (true, 0),
            // A difference that was once proven must be seen to disappear.
            Outcome::Written if !self.history.has_unrepaired_range() => self.written_comparisons += 1,
            _ => {}
        }
        if self.written_comparisons >= WRITTEN_COMPARISONS {
            return Ok(());
        }
        match replicas.cores.cluster_progress().unreachable.first() {
            Some((node, _)) => {
                let node = replicas.name(*node);
                unequal(&format!("node {node}, which may have writes for them, is unreachable"))
            }
            None if self.was_different => {
                unequal("their repair is not confirmed; see the logs of the owners")
            }
            None => unequal("writes or imports are still being delivered"),
        }
    }

    /// Replicas are also intact and equal after all of them have lost the same rows.
    async fn conclude(&self, info: &ShardInfo) -> Verdict {
        if self.was_corrupt {
            self.replicas.cores.catch_up().await;
        }
        let meta = self.replicas.cores.view().current();
        // The report may not have fit into the list.
        let unlisted =
            (self.was_corrupt && meta.losses.unlisted_shards > 0).then_some(LossCause::CorruptFile);
        if let Some(cause) = unrepairable_loss(&meta, info).or(unlisted) {
            return Verdict::Failed(format!("rows may be lost ({}); see SHOW LOSS", cause.name()));
        }
        Verdict::Verified {
            is_repaired: self.was_corrupt || self.was_different,
            is_written: self.written_comparisons >= WRITTEN_COMPARISONS,
        }
    }

    fn classify(&mut self, info: &ShardInfo, error: ReplicaError) -> Setback {
        match &error {
            ReplicaError::Rejected(node, cause @ Error::Corrupted { .. }) => {
                let name = self.replicas.name(*node);
                tracing::warn!(shard = info.id.0, node = name, %cause, "cluster repair found a corrupt file");
                self.record_corruption(info, *node)
            }
            ReplicaError::Unavailable(_) | ReplicaError::Rejected(_, Error::Closed | Error::Full { .. }) => {
                Setback::Unavailable(error.message(self.replicas.cores))
            }
            ReplicaError::Rejected(..) => Setback::Permanent(error.message(self.replicas.cores)),
        }
    }

    /// The owner has recorded the corruption too, and starts the repair by itself.
    fn record_corruption(&mut self, info: &ShardInfo, node: NodeId) -> Setback {
        self.was_corrupt = true;
        self.intact.remove(&node);
        let node = self.replicas.name(node);
        match info.owners.len() {
            1 => Setback::Permanent("the only replica has a corrupt file; restore a backup".to_owned()),
            _ => Setback::Temporary(format!("node {node} has not repaired a corrupt file; see its log")),
        }
    }

    fn downtime_ns(&self, node: NodeId) -> Option<u64> {
        let progress = self.replicas.cores.cluster_progress();
        let (_, since_ns) = progress.unreachable.iter().find(|(other, _)| *other == node)?;
        Some(self.now_ns().saturating_sub(*since_ns))
    }

    fn now_ns(&self) -> u64 {
        self.replicas.cores.runtime().monotonic_ns()
    }
}

/// Returns the cause of an unacknowledged loss of stored rows that no other replica can make up for.
fn unrepairable_loss(meta: &ClusterMeta, info: &ShardInfo) -> Option<LossCause> {
    let reports = meta.losses.reports.iter();
    let mut reports =
        reports.filter(|report| report.shards.binary_search_by_key(&info.id, |it| it.id).is_ok());
    let mut unaffected = Vec::from_iter(info.serving_replicas());
    let is_only_replica = unaffected.len() == 1;
    let is_unrepairable = |report: &&LossReport| match report.cause {
        LossCause::CorruptFile | LossCause::LostShard => true,
        LossCause::LostDataDirectory | LossCause::LostWal | LossCause::CorruptWal | LossCause::RolledBack => {
            unaffected.retain(|node| *node != report.node);
            is_only_replica || unaffected.is_empty()
        }
        LossCause::RemovedNode | LossCause::DroppedHints | LossCause::MisdirectedWrites => false,
        LossCause::WrongClock => false,
    };
    reports.find(is_unrepairable).map(|report| report.cause)
}

async fn fetch_digest(replicas: Replicas<'_>, owner: NodeId) -> Result<(NodeId, Digest), ReplicaError> {
    let mut digest: Digest = replicas.call(owner, ReplicaCheck::Digest(Vec::new())).await?;
    while let Some(key) = digest.next_key.take() {
        digest.append(replicas.call(owner, ReplicaCheck::Digest(key)).await?);
    }
    Ok((owner, digest))
}
