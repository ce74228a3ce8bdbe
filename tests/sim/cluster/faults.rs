//! Temporary faults injected into a simulated cluster.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::yield_now;
use tidemark_engine::task::join::join_all;

use super::{NODES, World, host};
use crate::oracle::Random;

/// Maximum duration of a fault. One fault in eight uses `LONG_FAULT_MAX_MS` instead, which exceeds every
/// request timeout.
const FAULT_MAX_MS: u64 = 6_000;
const LONG_FAULT_MAX_MS: u64 = 40_000;

/// Maximum wall clock offset. It is small enough that nodes never reject each other for clock skew.
const CLOCK_OFFSET_MAX_MS: u64 = 120_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Kill,
    KillAll,
    /// Blocks the link between two nodes, in one or both directions.
    LinkDown,
    /// Blocks all links of a node.
    Isolate,
    /// Suspends all tasks of a node, like SIGSTOP.
    Freeze,
    DiskStalls,
    DiskFull,
    /// Fails one write or sync, and later restarts the node.
    DiskFails,
    /// Moves a node's wall clock forward or back.
    ClockSteps,
}

impl Fault {
    pub const ALL: [Self; 9] = [
        Self::Kill,
        Self::KillAll,
        Self::LinkDown,
        Self::Isolate,
        Self::Freeze,
        Self::DiskStalls,
        Self::DiskFull,
        Self::DiskFails,
        Self::ClockSteps,
    ];

    /// Picks a random fault, with extra weight on kills.
    fn random(random: &mut Random) -> Self {
        Self::ALL.get(random.below(Self::ALL.len() as u64 + 3) as usize).copied().unwrap_or(Self::Kill)
    }
}

impl World {
    /// Injects one random fault after a short delay, and returns when the fault has ended.
    pub(super) async fn inject_fault(self: Rc<Self>, mut random: Random) -> Result<(), String> {
        let runtime = self.simulation.runtime();
        let delay = Duration::from_millis(random.below(1500));
        let (fault, node_index) = (Fault::random(&mut random), random.below(NODES as u64) as usize);
        self.faulty_node.set(node_index);
        runtime.sleep(delay).await;
        let duration_max_ms = if random.below(8) == 0 { LONG_FAULT_MAX_MS } else { FAULT_MAX_MS };
        let duration = Duration::from_millis(random.below(duration_max_ms));
        self.trace(|| format!("{fault:?} on node {} for {duration:?}", node_index + 1));
        self.stats.borrow_mut().faults.push(fault);
        let (disk, machine) =
            (self.disk(node_index), self.running(node_index).ok_or("node is not running")?.machine);
        match fault {
            Fault::Kill => self.restart(node_index, duration, &mut random).await?,
            Fault::KillAll => {
                (0..NODES).for_each(|node_index| self.kill(node_index, true));
                let starts = (0..NODES)
                    .map(|node_index| self.start(node_index, 1 + random.below(2) as usize))
                    .collect();
                join_all(starts).await.into_iter().collect::<Result<(), _>>()?;
            }
            Fault::LinkDown => {
                let other = (node_index + 1 + random.below(NODES as u64 - 1) as usize) % NODES;
                self.block_links(
                    &[(node_index, other), (other, node_index)][..1 + random.below(2) as usize],
                    duration,
                )
                .await;
            }
            Fault::Isolate => self.isolate(node_index, duration).await,
            Fault::Freeze => {
                machine.freeze();
                runtime.sleep(duration).await;
                machine.thaw();
            }
            Fault::DiskStalls => {
                disk.pause();
                runtime.sleep(duration).await;
                disk.resume();
            }
            Fault::DiskFull => {
                disk.set_capacity(Some(disk.used_bytes() * random.below(2)));
                runtime.sleep(duration).await;
                disk.set_capacity(None);
                if random.below(3) == 0 {
                    self.kill(node_index, false);
                    self.start(node_index, 1).await?;
                }
            }
            Fault::DiskFails => {
                match random.below(2) {
                    0 => disk.fail_write(random.below(8)),
                    _ => disk.fail_sync(random.below(8)),
                }
                runtime.sleep(duration).await;
                self.kill(node_index, true);
                self.start(node_index, 1 + random.below(2) as usize).await?;
            }
            Fault::ClockSteps => {
                self.set_clock(
                    node_index,
                    random.below(2 * CLOCK_OFFSET_MAX_MS) as i64 - CLOCK_OFFSET_MAX_MS as i64,
                );
                if random.below(2) == 0 {
                    self.restart(node_index, duration, &mut random).await?;
                }
            }
        }
        Ok(())
    }

    /// Sets the offset of a node's wall clock from the true time. The offset persists across restarts.
    pub fn set_clock(&self, node_index: usize, ahead_ms: i64) {
        self.trace(|| format!("the clock of node {} is {ahead_ms} ms ahead", node_index + 1));
        self.slots.borrow_mut()[node_index].clock_ahead_ns = ahead_ms * 1_000_000;
        if let Some(running) = self.running(node_index) {
            running.machine.set_clock_ahead(ahead_ms * 1_000_000);
        }
    }

    /// Partitions a node from all others for `duration`.
    pub async fn isolate(&self, node_index: usize, duration: Duration) {
        let others = (0..NODES).filter(|other| *other != node_index);
        self.block_links(
            &others.flat_map(|other| [(node_index, other), (other, node_index)]).collect::<Vec<_>>(),
            duration,
        )
        .await;
    }

    /// Blocks the given directed links for `duration`.
    async fn block_links(&self, links: &[(usize, usize)], duration: Duration) {
        for (from, to) in links {
            self.trace(|| format!("link from node {} to node {} is blocked", from + 1, to + 1));
            self.network.set_link_open(host(*from), host(*to), false);
        }
        self.simulation.runtime().sleep(duration).await;
        links.iter().for_each(|(from, to)| self.network.set_link_open(host(*from), host(*to), true));
    }

    async fn restart(
        &self,
        node_index: usize,
        downtime: Duration,
        random: &mut Random,
    ) -> Result<(), String> {
        self.kill_mid_request(node_index, random.below(2) == 0, random.below(16)).await;
        self.simulation.runtime().sleep(downtime).await;
        self.start(node_index, 1 + random.below(2) as usize).await
    }

    /// Kills a node `steps` scheduler steps after it starts serving a client, or after a second if no request
    /// arrives.
    async fn kill_mid_request(&self, node_index: usize, is_power_loss: bool, steps: u64) {
        let (sender, request_started) = flume::bounded(1);
        *self.kill_trigger.borrow_mut() = Some((node_index, sender));
        let _ = self.simulation.runtime().timeout(Duration::from_secs(1), request_started.recv_async()).await;
        for _ in 0..steps {
            yield_now().await;
        }
        self.kill(node_index, is_power_loss);
    }
}
