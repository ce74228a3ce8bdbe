//! Temporary faults injected into a simulated cluster.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::yield_now;
use tidemark_engine::task::join::together;

use super::{NODES, World, host};
use crate::oracle::Random;

/// Maximum duration of a fault. Occasionally the longer limit applies, which exceeds every timeout.
const LENGTH_MAX_MS: u64 = 6_000;
const LONG_MAX_MS: u64 = 40_000;

/// Maximum wall clock offset. It is small enough that nodes never reject each other for clock skew.
const CLOCK_OFF_MAX_MS: u64 = 120_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Kill,
    KillAll,
    /// Blocks the link between two nodes, in one or both directions.
    Cut,
    /// Blocks all links of a node.
    CutOff,
    Freeze,
    DiskStalls,
    DiskFull,
    DiskFails,
    ClockSteps,
}

impl Fault {
    pub const ALL: [Self; 9] = [
        Self::Kill,
        Self::KillAll,
        Self::Cut,
        Self::CutOff,
        Self::Freeze,
        Self::DiskStalls,
        Self::DiskFull,
        Self::DiskFails,
        Self::ClockSteps,
    ];

    /// Picks a random fault, with extra weight on kills.
    fn any(random: &mut Random) -> Self {
        Self::ALL.get(random.below(Self::ALL.len() as u64 + 3) as usize).copied().unwrap_or(Self::Kill)
    }
}

impl World {
    pub(super) async fn trouble(self: Rc<Self>, mut random: Random) -> Result<(), String> {
        let runtime = self.simulation.runtime();
        let calm = Duration::from_millis(random.below(1500));
        let (fault, at) = (Fault::any(&mut random), random.below(NODES as u64) as usize);
        self.troubled.set(at);
        runtime.sleep(calm).await;
        let length_max = if random.below(8) == 0 { LONG_MAX_MS } else { LENGTH_MAX_MS };
        let length = Duration::from_millis(random.below(length_max));
        self.tell(|| format!("{fault:?} at node {} for {length:?}", at + 1));
        self.tally.borrow_mut().faults.push(fault);
        let (disk, machine) = (self.disk(at), self.running(at).ok_or("node is not running")?.machine);
        match fault {
            Fault::Kill => self.restart(at, length, &mut random).await?,
            Fault::KillAll => {
                (0..NODES).for_each(|at| self.kill(at, true));
                let starts = (0..NODES).map(|at| self.start(at, 1 + random.below(2) as usize)).collect();
                together(starts).await.into_iter().collect::<Result<(), _>>()?;
            }
            Fault::Cut => {
                let other = (at + 1 + random.below(NODES as u64 - 1) as usize) % NODES;
                self.cut(&[(at, other), (other, at)][..1 + random.below(2) as usize], length).await;
            }
            Fault::CutOff => self.cut_off(at, length).await,
            Fault::Freeze => {
                machine.freeze();
                runtime.sleep(length).await;
                machine.thaw();
            }
            Fault::DiskStalls => {
                disk.pause();
                runtime.sleep(length).await;
                disk.resume();
            }
            Fault::DiskFull => {
                disk.set_capacity(Some(disk.used_bytes() * random.below(2)));
                runtime.sleep(length).await;
                disk.set_capacity(None);
                if random.below(3) == 0 {
                    self.kill(at, false);
                    self.start(at, 1).await?;
                }
            }
            Fault::DiskFails => {
                match random.below(2) {
                    0 => disk.fail_write(random.below(8)),
                    _ => disk.fail_sync(random.below(8)),
                }
                runtime.sleep(length).await;
                self.kill(at, true);
                self.start(at, 1 + random.below(2) as usize).await?;
            }
            Fault::ClockSteps => {
                self.set_clock(at, random.below(2 * CLOCK_OFF_MAX_MS) as i64 - CLOCK_OFF_MAX_MS as i64);
                if random.below(2) == 0 {
                    self.restart(at, length, &mut random).await?;
                }
            }
        }
        Ok(())
    }

    /// Sets the offset of a node's wall clock from the true time. The offset persists across restarts.
    pub fn set_clock(&self, at: usize, ahead_ms: i64) {
        self.tell(|| format!("the clock of node {} is {ahead_ms} ms ahead", at + 1));
        self.seats.borrow_mut()[at].clock_ahead_ns = ahead_ms * 1_000_000;
        if let Some(running) = self.running(at) {
            running.machine.set_clock_ahead(ahead_ms * 1_000_000);
        }
    }

    /// Partitions a node from all others for `duration`.
    pub async fn cut_off(&self, at: usize, length: Duration) {
        let others = (0..NODES).filter(|other| *other != at);
        self.cut(&others.flat_map(|other| [(at, other), (other, at)]).collect::<Vec<_>>(), length).await;
    }

    /// Blocks the given directed links for `duration`.
    async fn cut(&self, roads: &[(usize, usize)], length: Duration) {
        for (from, to) in roads {
            self.tell(|| format!("link from node {} to node {} is blocked", from + 1, to + 1));
            self.network.open_road(host(*from), host(*to), false);
        }
        self.simulation.runtime().sleep(length).await;
        roads.iter().for_each(|(from, to)| self.network.open_road(host(*from), host(*to), true));
    }

    async fn restart(&self, at: usize, away: Duration, random: &mut Random) -> Result<(), String> {
        self.kill_in_the_midst(at, random.below(2) == 0, random.below(16)).await;
        self.simulation.runtime().sleep(away).await;
        self.start(at, 1 + random.below(2) as usize).await
    }

    /// Kills a node `steps` scheduler steps after it starts serving a client, or after a second if no request
    /// arrives.
    async fn kill_in_the_midst(&self, at: usize, is_power: bool, steps: u64) {
        let (sender, begun) = flume::bounded(1);
        *self.awaited.borrow_mut() = Some((at, sender));
        let _ = self.simulation.runtime().timeout(Duration::from_secs(1), begun.recv_async()).await;
        for _ in 0..steps {
            yield_now().await;
        }
        self.kill(at, is_power);
    }
}
