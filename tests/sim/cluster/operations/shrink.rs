//! Decommissions running nodes, removes dead ones, and checks that neither serves again.

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::admin::DecommissionStage;
use tidemark_meta::{ClusterMeta, LossCause, OwnerState};

use crate::cluster::audit::wanted_replicas;
use crate::cluster::checks::{Verdict, g7};
use crate::cluster::faults::Fault;
use crate::cluster::history::Cause;
use crate::cluster::run::Run;
use crate::cluster::scenario::choose;
use crate::oracle::Random;

/// About the duration of a decommission, so that it is canceled at any stage.
const CANCEL_MAX_MS: u64 = 4_000;

impl Run {
    pub(super) async fn decommission(self: &Rc<Self>, random: &mut Random) -> Verdict {
        let (node, id) = self.prepare_decommission(random)?;
        let leader = self.world.running(node).and_then(|it| it.node.voters_and_leader().1);
        let cases = [
            ("decommission of the leader", leader == Some(id)),
            ("decommission with one replica", wanted_replicas(&self.meta()) == 1),
            ("decommission with two nodes", self.nodes().len() == 2),
        ];
        self.with_faults(random, async |run, random| {
            run.retry(async || {
                let progress = run.command(random, async |it| it.decommission(id).await).await?;
                let is_finished = progress.stage == DecommissionStage::Decommissioned;
                is_finished.then_some(()).ok_or_else(|| format!("{progress:?}"))
            })
            .await
        })
        .await?;
        cases.into_iter().for_each(|(case, applies)| self.count(case, applies.into()));
        self.discard_decommissioned_node(node, random).await;
        Ok(())
    }

    /// The decommission may finish before the cancellation arrives, but not after that has succeeded.
    pub(super) async fn decommission_and_cancel(self: &Rc<Self>, random: &mut Random) -> Verdict {
        let (node, id) = self.prepare_decommission(random)?;
        let is_canceled = self.with_faults(random, async |run, random| {
            run.retry(async || run.command(random, async |it| it.decommission(id).await).await).await?;
            run.sleep_ms(random.below(CANCEL_MAX_MS)).await;
            run.retry(async || match run.command(random, async |it| it.cancel_decommission(id).await).await {
                Err(_) if run.meta().topology.was_decommissioned(id) => Ok(false),
                result => result.map(|()| true),
            })
            .await
        });
        if is_canceled.await? {
            self.count("canceled decommissions", 1);
        } else {
            self.discard_decommissioned_node(node, random).await;
        }
        Ok(())
    }

    /// Chooses the node. Another may lose its metadata meanwhile only if three voters remain.
    fn prepare_decommission(&self, random: &mut Random) -> Result<(usize, NodeId), String> {
        let meta_only_nodes = self.nodes().len() - self.data_nodes().len();
        let candidates = if meta_only_nodes == 1 { self.data_nodes() } else { self.nodes() };
        let node = choose(candidates.as_slice(), random);
        let keeps_voters = meta_only_nodes == 0 && self.nodes().len() > 3;
        self.expendable_nodes.borrow_mut().retain(|other| keeps_voters && *other != node);
        self.limit_replicas(self.data_nodes().filter(|other| *other != node).count());
        self.trace(|| format!("node {} is to be decommissioned", node + 1));
        Ok((node, self.id_of(node)?))
    }

    /// Empties the disk without excusing any write, so that G1 and G6 fail if it was still needed.
    async fn discard_decommissioned_node(&self, node: usize, random: &mut Random) {
        self.check("G7", g7::check_former_member(self, node, random).await);
        self.kill(node, true);
        let disk = self.world.disk(node);
        self.world.set_disk(node, SimDisk::new(0));
        self.audit_disks();
        self.nodes_in_service.borrow_mut().remove(&node);
        self.start_former_member(node, disk, random.next()).await;
    }

    pub(super) async fn remove_dead_node(self: &Rc<Self>, random: &mut Random) -> Verdict {
        self.retry(async || {
            self.choose_expendable_nodes();
            self.expendable_nodes.borrow().first().map(drop).ok_or("the cluster has no leader".to_owned())
        })
        .await?;
        let node = choose(&Vec::from_iter(self.expendable_nodes.take()), random);
        let id = self.id_of(node)?;
        self.limit_replicas(self.data_nodes().filter(|other| *other != node).count());
        let disk = self.with_faults(random, async |run, random| {
            let steps = async {
                run.kill_mid_request(node, random).await;
                let disk = run.give_up_node(node);
                run.remove_member(id, random).await.map(|()| disk)
            };
            run.with_nodes(&[node], run.as_fault(Fault::Replace, &[node], steps)).await
        });
        self.start_former_member(node, disk.await?, random.next()).await;
        Ok(())
    }

    /// Uses force only after the command has asked for it, and checks that no shard is lost otherwise.
    async fn remove_member(&self, id: NodeId, random: &mut Random) -> Verdict {
        let (mut before, mut is_forced) = (self.meta(), false);
        self.retry(async || {
            while self.meta().node(id).is_some() {
                before = self.meta();
                is_forced |= !self.command(random, async |it| it.remove(id, is_forced).await).await?.removed;
            }
            Ok(())
        })
        .await?;
        self.count(if is_forced { "remove with force" } else { "remove without force" }, 1);
        check_lost_shards(&before, &self.meta(), |node| is_forced && node == id)
    }

    /// Takes a stopped node out of service, excuses the writes that only it had, and returns its disk.
    pub(super) fn give_up_node(&self, node: usize) -> SimDisk {
        let disk = self.world.disk(node);
        self.damage_disk(node, Cause::Removal, SimDisk::new(0));
        self.nodes_in_service.borrow_mut().remove(&node);
        disk
    }

    /// Checks that a former member fails to start with its old disk, exits, or is fenced.
    pub(super) async fn start_former_member(&self, node: usize, disk: SimDisk, seed: u64) {
        self.world.set_disk(node, disk);
        let started = self.world.start(node, 1).await;
        self.trace(|| format!("former member {} has started: {started:?}", node + 1));
        self.check("G7", g7::check_former_member(self, node, &mut Random::new(seed)).await);
        self.count("former members", 1);
        self.world.kill(node, false);
    }
}

/// Checks that a shard is gone only if the operator has given up all its replicas, and that it is reported.
/// G1 and G8 ignore the writes to such a shard.
pub(super) fn check_lost_shards(
    before: &ClusterMeta,
    after: &ClusterMeta,
    is_given_up: impl Fn(NodeId) -> bool,
) -> Verdict {
    if before.database("db").map(|it| it.id) != after.database("db").map(|it| it.id) {
        return Ok(());
    }
    for (_, shard) in
        before.live_shards().filter(|(_, old)| after.live_shards().all(|(_, it)| it.id != old.id))
    {
        if !shard.owners.iter().all(|owner| owner.state == OwnerState::Joining || is_given_up(owner.node)) {
            return Err(format!("{shard:?} is gone, although nobody accepted its loss"));
        }
        let reports = after.losses.reports.iter().filter(|report| report.cause == LossCause::LostShard);
        if !reports.flat_map(|report| &report.shards).any(|lost| lost.id == shard.id) {
            return Err(format!("{shard:?} is gone, but no loss is reported"));
        }
    }
    Ok(())
}
