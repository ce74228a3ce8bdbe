//! Forms a cluster, adds nodes, and pauses the moves to them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark_engine::disk::sim::StopMode;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{Command, OwnerState};

use super::Operation;
use crate::cluster::checks::Verdict;
use crate::cluster::faults::Fault;
use crate::cluster::run::Run;
use crate::oracle::Random;

/// The nodes of a new cluster start within this time. It also limits the faults during a first start.
const START_SPREAD_MS: u64 = 3_000;
/// About the number of disk changes in a first start.
const START_CHANGES: u64 = 60;
/// The moves to a new node start within this time.
const FIRST_MOVE_MS: u64 = 5_000;
/// Long enough for two passes of the planner.
const PAUSE_MS: u64 = 2_000;

impl Run {
    /// Starts the nodes in any order during a partition, and checks that they form one cluster.
    pub async fn form_cluster(&self, random: &mut Random) -> Verdict {
        self.world.common_join_list.set(Some(self.nodes().len()));
        let start = async |node, mut random: Random| {
            self.sleep_ms(random.below(START_SPREAD_MS)).await;
            self.start_new_node(node, &mut random).await
        };
        let starts = self.nodes().map(|node| Box::pin(start(node, Random::new(random.next())))).collect();
        let partition = async {
            self.sleep_ms(random.below(2 * START_SPREAD_MS)).await;
            let node = random.below(self.nodes().len() as u64) as usize;
            self.world.isolate(node, Duration::from_millis(random.below(START_SPREAD_MS))).await;
        };
        zip(join_all(starts), partition).await.0.into_iter().collect::<Verdict>()?;
        self.world.common_join_list.set(None);
        self.wait_until_settled(random).await?;
        let cluster_of = |node| Some(self.world.running(node)?.node.cores().view().current().cluster_id);
        let clusters = BTreeSet::from_iter(self.nodes().map(cluster_of));
        if clusters.len() > 1 {
            return Err(format!("the nodes have formed several clusters: {clusters:?}"));
        }
        self.count(Operation::Form.name(), 1);
        Ok(())
    }

    /// Starts an empty node. One in three loses power during its first attempt.
    async fn start_new_node(&self, node: usize, random: &mut Random) -> Verdict {
        if random.below(3) == 0 {
            let disk = self.world.disk(node);
            disk.stop_at_change(random.below(START_CHANGES), StopMode::Hangs);
            let power_loss = or(disk.stopped(), self.sleep_ms(random.below(START_SPREAD_MS)));
            or(power_loss, async { _ = self.world.start(node, 1).await }).await;
            self.kill(node, true);
        }
        // A node gives up if faults keep it from joining for a minute.
        self.retry(async || self.restart(node, random.next()).await).await
    }

    pub(super) async fn add_node(&self, random: &mut Random) -> Verdict {
        let node = self.audit.borrow().indexes.values().max().map_or(0, |last| last + 1);
        self.nodes_in_service.borrow_mut().insert(node);
        self.with_nodes(&[node], self.as_fault(Fault::Kill, &[node], self.start_new_node(node, random))).await
    }

    /// Checks that the moves end during the pause, and that no others start.
    pub(super) async fn add_node_and_pause(&self, random: &mut Random) -> Verdict {
        self.add_node(random).await?;
        let moving_shard = || {
            let meta = self.meta();
            let mut shards = meta.live_shards().map(|(_, shard)| shard);
            let states = [OwnerState::Leaving, OwnerState::Joining];
            shards
                .find(|it| states.iter().all(|state| it.owners.iter().any(|it| it.state == *state)))
                .cloned()
        };
        for _ in (0..random.below(2 * FIRST_MOVE_MS) / 20).take_while(|_| moving_shard().is_none()) {
            self.sleep_ms(20).await;
        }
        self.set_paused(true, random).await?;
        let is_still = || moving_shard().map_or(Ok(()), |it| Err(format!("{it:?} moves during the pause")));
        self.retry(async || is_still()).await?;
        for _ in 0..PAUSE_MS / 50 {
            self.sleep_ms(50).await;
            is_still()?;
        }
        self.set_paused(false, random).await
    }

    /// Resumes rebalancing again if a pause without an answer has taken effect after the resumption.
    pub(super) async fn undo_late_pause(&self, random: &mut Random) -> Verdict {
        if self.unanswered_pauses.get() > 0 && self.meta().topology.is_rebalancing_paused {
            self.unanswered_pauses.update(|count| count - 1);
            self.set_paused(false, random).await?;
        }
        Ok(())
    }

    async fn set_paused(&self, is_paused: bool, random: &mut Random) -> Verdict {
        self.retry(async || {
            let running = self.connect_operator(random)?.running;
            let proposal = running.node.cores().propose(Command::PauseRebalancing { is_paused });
            let proposal = async { proposal.await.map_err(|it| it.to_string()) };
            let result = self.world.send_request(&running, proposal).await;
            self.unanswered_pauses.update(|count| count + usize::from(is_paused && result.is_err()));
            result
        })
        .await?;
        self.trace(|| format!("rebalancing is paused: {is_paused}"));
        Ok(())
    }
}
