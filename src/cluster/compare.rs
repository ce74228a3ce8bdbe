//! Copies of a shard are compared when it is complete and merged, one shard after the other: what slipped through everything else is
//! found by what is there.
//!
//! The first owner of a shard asks the others, and itself. Where they differ twice it takes what each other one has beneath its own, so that
//! nothing is lost, and those give up their copies and get its.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::model::coded::whole;
use tidemark_engine::model::{NodeId, ShardId};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::store::Content;

use super::shard_copy::{OtherOwner, Wanted, ask, place};
use super::{NodeState, Nodes};
use crate::cores::{ContentNow, Cores, FileRequest};
use crate::meta::{Command, Data};

/// Between two questions about the contents of a shard.
const LOOKS: Duration = Duration::from_secs(5);

/// A shard is compared again after this, and one that could not be compared after the other.
const AGAIN_NS: u64 = 7 * 86_400 * 1_000_000_000;
const OPEN_AGAIN_NS: u64 = 3_600 * 1_000_000_000;

/// The shard at hand.
struct Comparison {
    shard: ShardRef,
    epoch: u64,
    owners: Vec<NodeId>,
    found: BTreeMap<NodeId, Content>,
    /// What they had when they differed for the first time.
    differed: Option<BTreeMap<NodeId, Content>>,
}

/// On core 0 of every node, as long as it runs.
pub async fn run(cores: Cores, nodes: Rc<dyn Nodes>) {
    let runtime = cores.runtime().clone();
    // When each shard may be looked at again.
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

/// A shard whose first owner is this node, with others beside it that have everything.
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
    /// Somebody still merges.
    Open,
    All,
}

impl Comparison {
    fn is_valid(&self, data: &Data) -> bool {
        let shard = data.live_group(self.shard.group).and_then(|group| group.shard(self.shard.shard));
        shard.is_some_and(|shard| shard.epoch == self.epoch)
    }

    /// Asks whoever has not said what it has.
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
        // A late write may have come to one of them before it was read, and to the other one after.
        if self.differed.as_ref() != Some(&found) {
            self.differed = Some(found);
            return Looked::NotAll;
        }
        for (owner, content) in found.iter().filter(|(_, content)| Some(*content) != own) {
            let (shard, values) = (self.shard.shard.0, content.values);
            let own = own.map_or(0, |own| own.values);
            tracing::error!(shard, node = %owner, values, own, "copies of a shard differ: they are put together");
            if let Err(reason) = self.put_together(cores, nodes, *owner).await {
                tracing::warn!(shard, node = %owner, reason, "copies that differ are compared again later");
                return Looked::Open;
            }
        }
        Looked::All
    }

    /// Takes what another owner has beneath this node's copy, which then is the other one's, too.
    async fn put_together(&self, cores: &Cores, nodes: &dyn Nodes, node: NodeId) -> Result<(), String> {
        let ShardRef { shard, group } = self.shard;
        let core = place(cores, shard, group).ok_or("the shard is gone")?;
        let from = OtherOwner { cores, nodes, node, shard: self.shard, core };
        let manifest = from.ask(Wanted::All).await?;
        let listed =
            Manifest::from_bytes(&manifest).map_err(|(_, what)| format!("malformed manifest: {what}"))?;
        if !listed.tombstones.is_empty() {
            return Err("something was deleted meanwhile".to_owned());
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

/// `None`: the owner cannot say.
async fn content_of(cores: &Cores, nodes: &dyn Nodes, shard: ShardRef, owner: NodeId) -> Option<ContentNow> {
    let bytes = match owner == nodes.this() {
        true => {
            cores.file(place(cores, shard.shard, shard.group)?, FileRequest::Content { shard }).await.ok()?
        }
        false => ask(nodes, owner, shard, Wanted::Content).await.ok()?,
    };
    whole(&bytes).ok()
}
