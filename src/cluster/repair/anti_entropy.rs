//! Anti-entropy: detects and repairs divergence that hinted handoff and gap repair missed.
//!
//! Historical, fully compacted shards are checked one at a time. The shard's first owner collects a digest
//! from every replica, including its own. If two consecutive rounds show the same mismatch, it merges each
//! differing replica's data into its own without overwriting existing points, so no point is lost. Those
//! owners then drop their replicas and copy the merged one.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::model::binary::whole;
use tidemark_engine::model::{NodeId, ShardId, ShardRef};
use tidemark_engine::store::Content;
use tidemark_meta::{Command, Data};

use super::shard_copy::{OtherOwner, Wanted, ask, place};
use crate::cluster::{NodeState, Nodes};
use crate::cores::{ContentNow, Cores, FileRequest};

/// Interval between digest requests.
const LOOKS: Duration = Duration::from_secs(5);

/// Time until a shard is checked again after a completed comparison, and after a postponed one.
const AGAIN_NS: u64 = 7 * 86_400 * 1_000_000_000;
const OPEN_AGAIN_NS: u64 = 3_600 * 1_000_000_000;

/// The state of the comparison in progress.
struct Comparison {
    shard: ShardRef,
    epoch: u64,
    owners: Vec<NodeId>,
    found: BTreeMap<NodeId, Content>,
    /// The digests of the previous round, if they differed.
    differed: Option<BTreeMap<NodeId, Content>>,
}

/// Runs anti-entropy on core 0 of every node until shutdown.
pub async fn run(cores: Cores, nodes: Rc<dyn Nodes>) {
    let runtime = cores.runtime().clone();
    // The earliest time at which each shard is checked again.
    let mut next_ns: BTreeMap<ShardId, u64> = BTreeMap::new();
    let mut at_hand: Option<Comparison> = None;
    loop {
        runtime.sleep(LOOKS).await;
        let (data, now_ns) = (cores.view().current(), runtime.monotonic_ns());
        if data.nodes.len() < 2 {
            continue;
        }
        next_ns.retain(|_, next_ns| *next_ns > now_ns);
        let this = NodeId(cores.node());
        let is_there = |node: NodeId| node == this || nodes.state(node) != NodeState::Silent;
        at_hand = at_hand
            .filter(|one| one.is_valid(&data) && one.owners.iter().all(|owner| is_there(*owner)))
            .or_else(|| {
                next(&data, this, runtime.wall_ns(), is_there, |shard| !next_ns.contains_key(&shard))
            });
        let Some(comparison) = &mut at_hand else { continue };
        let again_ns = match comparison.go_on(&cores, &*nodes).await {
            Looked::NotAll => continue,
            Looked::Open => OPEN_AGAIN_NS,
            Looked::All => AGAIN_NS,
        };
        next_ns.insert(comparison.shard.shard, now_ns + again_ns);
        at_hand = None;
    }
}

/// Picks a historical shard that is due for a check, is not being moved, has this node as its first owner,
/// and has only reachable replicas.
fn next(
    data: &Data,
    this: NodeId,
    now: i64,
    is_there: impl Fn(NodeId) -> bool,
    is_due: impl Fn(ShardId) -> bool,
) -> Option<Comparison> {
    let complete = data.live_shards().filter(|(group, _)| group.is_complete(now));
    let (group, shard) = complete
        .filter(|(_, shard)| shard.owners.len() > 1 && shard.owners[0].node == this && !shard.moves())
        .find(|(_, shard)| is_due(shard.id) && shard.serving().all(&is_there))?;
    Some(Comparison {
        shard: ShardRef { shard: shard.id, group: group.id },
        epoch: shard.epoch,
        owners: shard.serving().collect(),
        found: BTreeMap::new(),
        differed: None,
    })
}

enum Looked {
    NotAll,
    /// A replica is still compacting or is unavailable, or the repair failed.
    Open,
    All,
}

impl Comparison {
    fn is_valid(&self, data: &Data) -> bool {
        let shard = data.live_group(self.shard.group).and_then(|group| group.shard(self.shard.shard));
        shard.is_some_and(|shard| shard.epoch == self.epoch)
    }

    /// Requests the missing digests. Once all have arrived, compares them and repairs a confirmed mismatch.
    async fn go_on(&mut self, cores: &Cores, nodes: &dyn Nodes) -> Looked {
        for owner in
            self.owners.iter().filter(|owner| !self.found.contains_key(owner)).copied().collect::<Vec<_>>()
        {
            match content_of(cores, nodes, self.shard, owner).await {
                Some(ContentNow::Read(content)) => drop(self.found.insert(owner, content)),
                Some(ContentNow::Unread) => {}
                Some(ContentNow::Open) | None => return Looked::Open,
            }
        }
        if self.found.len() < self.owners.len() {
            return Looked::NotAll;
        }
        let found = std::mem::take(&mut self.found);
        let own = found.get(&NodeId(cores.node()));
        if found.values().all(|content| Some(content) == own) {
            return Looked::All;
        }
        // A late write may have reached one replica before its digest was computed and another one after.
        // Require the same mismatch twice.
        if self.differed.as_ref() != Some(&found) {
            self.differed = Some(found);
            return Looked::NotAll;
        }
        for (owner, content) in found.iter().filter(|(_, content)| Some(*content) != own) {
            let (shard, values) = (self.shard.shard.0, content.values);
            let own = own.map_or(0, |own| own.values);
            tracing::error!(
                shard,
                node = %owner,
                values,
                local_values = own,
                "replicas of a shard differ; repairing them"
            );
            if let Err(reason) = self.put_together(cores, nodes, *owner).await {
                tracing::warn!(
                    shard,
                    node = %owner,
                    reason,
                    "failed to repair a divergent replica; will retry"
                );
                return Looked::Open;
            }
        }
        Looked::All
    }

    /// Merges `node`'s replica into the local one without overwriting existing points, then makes `node` drop
    /// its replica and copy the result.
    async fn put_together(&self, cores: &Cores, nodes: &dyn Nodes, node: NodeId) -> Result<(), String> {
        let ShardRef { shard, group } = self.shard;
        let core = place(cores, shard, group).ok_or("the shard no longer exists on this node")?;
        let from = OtherOwner { cores, nodes, node, shard: self.shard, core };
        let manifest = from.ask(Wanted::All).await?;
        let listed =
            Manifest::from_bytes(&manifest).map_err(|(_, what)| format!("malformed manifest: {what}"))?;
        if !listed.tombstones.is_empty() {
            return Err("a delete arrived during the repair".to_owned());
        }
        from.fetch_files(&manifest).await?;
        for file in &listed.files {
            let taken = cores.file(core, FileRequest::Take { shard: self.shard, name: file.id }).await;
            taken.map_err(|error| error.to_string())?;
        }
        let given_up = cores.propose(Command::GiveUpCopy { group, shard, node }).await;
        given_up.map(drop).map_err(|error| error.to_string())
    }
}

/// Requests the digest of `owner`'s replica. Returns `None` if the request fails.
async fn content_of(cores: &Cores, nodes: &dyn Nodes, shard: ShardRef, owner: NodeId) -> Option<ContentNow> {
    let bytes = match owner == nodes.this() {
        true => {
            cores.file(place(cores, shard.shard, shard.group)?, FileRequest::Content { shard }).await.ok()?
        }
        false => ask(nodes, owner, shard, Wanted::Content).await.ok()?,
    };
    whole(&bytes).ok()
}
