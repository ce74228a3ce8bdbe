//! Loses the voter majority, recovers the cluster on a survivor, and lets the former members return.
//!
//! The survivor has all committed metadata, because the checkers assume that it never goes back. The fixed
//! scenarios in [`crate::recovery`] cover survivors that are behind.

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_engine::task::join::join_all;
use tidemark_meta::store::recover::RecoveryPlan;

use super::shrink::check_lost_shards;
use crate::cluster::checks::Verdict;
use crate::cluster::faults::Fault;
use crate::cluster::run::Run;
use crate::oracle::Random;

/// About the number of disk changes in a recovery.
const RECOVERY_CHANGES: u64 = 24;

impl Run {
    pub(super) async fn recover(self: &Rc<Self>, random: &mut Random) -> Verdict {
        let (staying, all) = (self.choose_survivors(random)?, Vec::from_iter(self.nodes()));
        self.expendable_nodes.take();
        self.limit_replicas(1);
        let former_members = self.with_faults(random, async |run, random| {
            let steps = async {
                run.retry(async || run.check_newest_metadata(staying[0])).await?;
                run.as_fault(Fault::Replace, &all, run.recover_with(&staying, random)).await
            };
            run.with_nodes(&all, steps).await
        });
        // They return together, so that they could elect a leader of their own.
        let former_members = former_members.await?.into_iter();
        let returns =
            former_members.map(|(node, disk)| Box::pin(self.start_former_member(node, disk, random.next())));
        join_all(returns.collect()).await;
        Ok(())
    }

    /// Returns a meta node to run the command on, followed by the nodes to keep. They include a data node,
    /// and are a minority of the voters unless the first is the only meta node.
    fn choose_survivors(&self, random: &mut Random) -> Result<Vec<usize>, String> {
        let raft = self.connect_operator(random)?.running.node.raft_status();
        let voters =
            Vec::from_iter(self.nodes().filter(|node| self.id_of(*node).is_ok_and(|id| raft.is_voter(id))));
        let is_meta = |node: &usize| self.world.shape.meta_nodes == 0 || *node < self.world.shape.meta_nodes;
        let mut nodes = Vec::from_iter(self.nodes());
        nodes.sort_by_cached_key(|node| (!is_meta(node), voters == [*node], random.next()));
        let mut staying = vec![nodes[0]];
        for node in &nodes[1..] {
            let votes = voters.iter().filter(|voter| *voter == node || staying.contains(voter)).count();
            let is_needed = !self.data_nodes().any(|other| staying.contains(&other));
            if (!voters.contains(node) || votes <= voters.len() / 2) && (is_needed || random.below(4) > 0) {
                staying.push(*node);
            }
        }
        Ok(staying)
    }

    fn check_newest_metadata(&self, node: usize) -> Verdict {
        let index = self.world.running(node).map(|running| running.node.cores().view().current().index);
        (index == Some(self.meta().index)).then_some(()).ok_or_else(|| format!("node {} is behind", node + 1))
    }

    /// Returns the other nodes, with their disks.
    async fn recover_with(
        &self,
        staying: &[usize],
        random: &mut Random,
    ) -> Result<Vec<(usize, SimDisk)>, String> {
        let (survivor, before) = (staying[0], self.meta());
        let ids = staying.iter().map(|node| self.id_of(*node)).collect::<Result<Vec<_>, _>>()?;
        self.nodes().for_each(|node| self.kill(node, true));
        let lost = self.nodes().filter(|node| !staying.contains(node));
        let former_members = lost.map(|node| (node, self.give_up_node(node))).collect();
        if random.below(2) == 0 {
            let disk = self.world.disk(survivor);
            disk.stop_at_change(disk.changes() + random.below(RECOVERY_CHANGES), StopMode::Fails);
            let _ = self.run_recover_command(survivor, &ids[1..]).await;
            self.world.set_disk(survivor, disk.crash());
        }
        self.run_recover_command(survivor, &ids[1..]).await.map_err(|error| error.to_string())?;
        self.restart(survivor, random.next()).await?;
        check_lost_shards(&before, &self.meta(), |node| !ids.contains(&node))?;
        for node in &staying[1..] {
            self.retry(async || self.start_kept_node(*node, random).await).await?;
        }
        Ok(former_members)
    }

    async fn run_recover_command(&self, node: usize, keep: &[NodeId]) -> tidemark_engine::Result<()> {
        let (disk, runtime) = (self.world.disk(node), self.world.simulation.runtime());
        self.trace(|| format!("recover on node {}, keeping {keep:?}", node + 1));
        RecoveryPlan::read(&disk, &disk, keep)
            .await?
            .execute(&disk, runtime.random(), runtime.wall_ns())
            .await
    }

    /// A node that starts while it is cut off exits when it learns of the recovery, and is started again.
    async fn start_kept_node(&self, node: usize, random: &mut Random) -> Verdict {
        if self.world.running(node).is_none() {
            self.kill(node, false);
            self.restart(node, random.next()).await?;
        }
        self.check_newest_metadata(node)
    }
}
