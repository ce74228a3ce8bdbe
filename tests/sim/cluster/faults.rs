//! Schedules overlapping faults, and injects those that leave disks intact. [`super::damage`] has the rest.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{yield_now, zip};
use tidemark_engine::task::join::join_all;
use tidemark_meta::{Command, ShardMove};

use super::checks::{Verdict, g7};
use super::run::Run;
use crate::oracle::Random;

/// Maximum wall clock offset. It is small enough that nodes never reject each other for clock skew.
const CLOCK_OFFSET_MAX_MS: u64 = 120_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Kill,
    KillAll,
    /// Blocks the link between two nodes, in one or both directions.
    LinkDown,
    /// Blocks all links of a node.
    Isolate,
    /// Blocks the connections to a node but not those from it, as a firewall or an outdated DNS record does.
    Unreachable,
    /// Restarts a node while all its links are blocked.
    RestartIsolated,
    /// Suspends all tasks of a node, like SIGSTOP.
    Freeze,
    DiskStalls,
    /// Lets a few operations through at a time, up to 1.5 s apart.
    DiskSlow,
    DiskFull,
    /// Fails one write or sync, and later restarts the node.
    DiskFails,
    /// Moves a node's wall clock forward or back.
    ClockSteps,
    /// Kills a node, and delivers its last packets to one peer after it has restarted.
    LatePackets,
    /// Also deletes the hints at half of the restarts that other faults cause.
    DeleteHints,
    /// Empties some of the meta, data and WAL directories.
    Wipe,
    /// Restores some of them from a snapshot.
    Rollback,
    CorruptWal,
    CorruptBlock,
    /// Kills a node, removes it, and starts it with an empty disk.
    Replace,
    /// Removes a node that is unreachable but keeps running, and later replaces it.
    Remove,
    /// Runs a copy of a node's disk on another machine.
    Clone,
    /// Limits the bandwidth between a node and all others, adds delay, and enlarges the writes.
    Narrow,
}

impl Fault {
    /// Every fault, with its name in `TIDEMARK_CLUSTER_FAULTS` and its weight.
    pub const ALL: [(Self, &str, usize); 22] = [
        (Self::Kill, "kill", 6),
        (Self::KillAll, "kill-all", 1),
        (Self::LinkDown, "link", 2),
        (Self::Isolate, "isolate", 3),
        (Self::Unreachable, "unreachable", 2),
        (Self::RestartIsolated, "restart-isolated", 2),
        (Self::Freeze, "freeze", 2),
        (Self::DiskStalls, "disk-stalls", 1),
        (Self::DiskSlow, "disk-slow", 1),
        (Self::DiskFull, "disk-full", 1),
        (Self::DiskFails, "disk-fails", 1),
        (Self::ClockSteps, "clock", 1),
        (Self::LatePackets, "late-packets", 2),
        (Self::DeleteHints, "hints", 6),
        (Self::Wipe, "wipe", 2),
        (Self::Rollback, "rollback", 4),
        (Self::CorruptWal, "corrupt-wal", 1),
        (Self::CorruptBlock, "corrupt-block", 1),
        (Self::Replace, "replace", 2),
        (Self::Remove, "remove", 1),
        (Self::Clone, "clone", 1),
        (Self::Narrow, "narrow", 4),
    ];

    /// Parses comma-separated names.
    pub fn parse_list(names: &str) -> Vec<Self> {
        let known = Self::ALL.map(|(_, name, _)| name);
        let parse = |name| match known.iter().position(|known| *known == name) {
            Some(position) => Self::ALL[position].0,
            None => panic!("unknown fault {name:?}; the faults are {known:?}"),
        };
        names.split(',').filter(|name| !name.is_empty()).map(parse).collect()
    }

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    pub fn destroys_data(self) -> bool {
        use Fault::{CorruptBlock, CorruptWal, DeleteHints, Remove, Replace, Rollback, Wipe};
        matches!(self, DeleteHints | Wipe | Rollback | CorruptWal | CorruptBlock | Replace | Remove)
    }
}

impl Run {
    /// Injects faults into a healthy cluster, sometimes during a move.
    pub async fn inject_round(self: &Rc<Self>, random: &mut Random) -> Verdict {
        self.choose_expendable_nodes();
        if random.below(4) == 0 {
            self.move_shard(random).await;
        }
        self.inject_faults(random).await?;
        self.check_no_exits()
    }

    /// Injects a few overlapping faults, and returns when all have ended. Fails if a node stays down.
    pub async fn inject_faults(self: &Rc<Self>, random: &mut Random) -> Verdict {
        let weighted = Fault::ALL.into_iter().flat_map(|(fault, _, weight)| vec![fault; weight]);
        let choices: Vec<_> = weighted.filter(|fault| self.scenario.faults.contains(fault)).collect();
        let count = 1 + random.below(self.scenario.intensity.faults_per_round_max);
        let choose = |_| choices.get(random.below(choices.len() as u64) as usize).copied();
        let faults: Vec<Fault> = (0..count).filter_map(choose).collect();
        let overlapping = faults.iter().filter(|fault| **fault != Fault::Clone);
        let tasks: Vec<_> = overlapping
            .map(|fault| self.spawn(Rc::clone(self).inject(*fault, Random::new(random.next()))))
            .collect();
        for task in tasks {
            task.recv_async().await.map_err(|error| error.to_string())??;
        }
        // A clone may take over from an original that does not respond, so no other fault overlaps it.
        if faults.contains(&Fault::Clone) {
            self.sleep_ms(3_000).await;
            Rc::clone(self).inject(Fault::Clone, Random::new(random.next())).await?;
        }
        Ok(())
    }

    pub fn check_no_exits(&self) -> Verdict {
        match self.nodes().find_map(|node| Some((node, self.world.reap(node)?))) {
            Some((node, reason)) => Err(format!("node {} exited: {reason}", node + 1)),
            None => Ok(()),
        }
    }

    /// Waits until the next fault should begin, and returns its node.
    async fn wait_for_victim(&self, random: &mut Random) -> Option<usize> {
        if let Some(situation) = self.scenario.situation {
            return situation.wait_for_trigger(self).await;
        }
        self.sleep_ms(random.below(self.scenario.intensity.round_start_ms)).await;
        self.nodes().nth(random.below(self.nodes().len() as u64) as usize)
    }

    async fn inject(self: Rc<Self>, fault: Fault, mut random: Random) -> Verdict {
        let intensity = &self.scenario.intensity;
        let Some(node) = self.wait_for_victim(&mut random).await else { return Ok(()) };
        let others = Vec::from_iter(self.nodes().filter(|other| *other != node));
        let peer = others.get(random.below(others.len() as u64) as usize).copied().unwrap_or(node);
        let is_long = random.below(intensity.faults_per_long_fault) == 0;
        let duration_max_ms = if is_long { intensity.long_fault_max_ms } else { intensity.fault_max_ms };
        let duration_ms = if self.scenario.situation.is_some() {
            intensity.fault_max_ms
        } else {
            random.below(duration_max_ms)
        };
        let is_network_fault =
            matches!(fault, Fault::LinkDown | Fault::Isolate | Fault::Unreachable | Fault::Narrow);
        while !is_network_fault && self.busy_nodes.borrow().contains(&node) {
            self.sleep_ms(100).await;
        }
        if !self.nodes_in_service.borrow().contains(&node) || !self.reserve(fault, node) {
            return Ok(());
        }
        let nodes: Vec<usize> = match fault {
            Fault::KillAll => self.nodes().filter(|node| !self.busy_nodes.borrow().contains(node)).collect(),
            Fault::LinkDown | Fault::LatePackets => vec![node, peer],
            _ => vec![node],
        };
        let busy = match fault {
            Fault::KillAll => &nodes[..],
            _ => &nodes[..usize::from(!is_network_fault)],
        };
        self.busy_nodes.borrow_mut().extend(busy);
        let numbers: Vec<_> = nodes.iter().map(|node| node + 1).collect();
        self.trace(|| format!("FAULT {} begins on {numbers:?} for {duration_ms} ms", fault.name()));
        self.count(fault.name(), 1);
        let episode = self.timeline.borrow_mut().begin(fault, nodes.clone(), self.now_ns());
        let result = Box::pin(self.apply(fault, &nodes, duration_ms, &mut random)).await;
        self.timeline.borrow_mut().end(episode, self.now_ns());
        self.busy_nodes.borrow_mut().retain(|node| !busy.contains(node));
        self.trace(|| format!("FAULT {} ends on {numbers:?}", fault.name()));
        result
    }

    async fn apply(&self, fault: Fault, nodes: &[usize], duration_ms: u64, random: &mut Random) -> Verdict {
        let (node, disk) = (nodes[0], self.world.disk(nodes[0]));
        let wait = || self.sleep_ms(duration_ms);
        match fault {
            Fault::Kill => {
                self.kill_mid_request(node, random).await;
                wait().await;
                self.restart(node, random.next()).await?;
            }
            Fault::KillAll => {
                nodes.iter().for_each(|node| self.kill(*node, true));
                let starts = nodes.iter().map(|node| self.restart(*node, random.next())).collect();
                join_all(starts).await.into_iter().collect::<Verdict>()?;
            }
            Fault::LinkDown => {
                let links = [(node, nodes[1]), (nodes[1], node)];
                self.world.partition(&links[..1 + random.below(2) as usize], wait()).await;
            }
            Fault::Isolate => self.isolate(node, wait()).await,
            Fault::Unreachable => {
                self.world
                    .refuse_calls_to(node, &Vec::from_iter(self.nodes().filter(|it| *it != node)), wait())
                    .await
            }
            Fault::RestartIsolated => {
                let restart = async {
                    self.kill_mid_request(node, random).await;
                    self.restart(node, random.next()).await
                };
                // A node may need its peers to start, so the partition does not wait for it.
                let links = self.world.links_of(node);
                zip(self.world.partition(&links, self.sleep_ms(1_000 + duration_ms)), restart).await.1?;
            }
            Fault::Freeze => self.freeze(node, wait()).await,
            Fault::DiskStalls => self.stall_disk(node, duration_ms).await,
            Fault::DiskSlow => {
                let latency_ms = 50 + random.below(1_450);
                for _ in 0..=duration_ms / latency_ms {
                    self.stall_disk(node, latency_ms).await;
                    for _ in 0..random.below(16) {
                        yield_now().await;
                    }
                }
            }
            Fault::DiskFull => {
                disk.set_capacity(Some(disk.used_bytes() * random.below(2)));
                wait().await;
                disk.set_capacity(None);
            }
            Fault::DiskFails => {
                match random.below(2) {
                    0 => disk.fail_write(random.below(8)),
                    _ => disk.fail_sync(random.below(8)),
                }
                wait().await;
                self.check("G7", g7::check_failed_node(self, node, random).await);
                self.kill(node, true);
                self.restart(node, random.next()).await?;
            }
            Fault::ClockSteps => {
                self.timeline.borrow_mut().clocks_may_differ = true;
                let ahead_ms = random.below(2 * CLOCK_OFFSET_MAX_MS) as i64 - CLOCK_OFFSET_MAX_MS as i64;
                self.world.set_clock(node, ahead_ms);
            }
            Fault::LatePackets => {
                let die_and_restart = async {
                    self.sleep_ms(random.below(1_000)).await;
                    self.kill_mid_request(node, random).await;
                    self.restart(node, random.next()).await?;
                    wait().await;
                    Verdict::Ok(())
                };
                self.world.delay_packets(node, nodes[1], die_and_restart).await?;
            }
            Fault::DeleteHints | Fault::Wipe | Fault::Rollback | Fault::CorruptWal | Fault::CorruptBlock => {
                self.damage_node(fault, node, duration_ms, random).await?;
            }
            Fault::Replace => {
                self.kill_mid_request(node, random).await;
                self.replace(node, random).await?;
            }
            Fault::Remove => self.remove_running_node(node, random).await?,
            Fault::Clone => self.run_clone(node, random).await,
            Fault::Narrow => self.narrow(node, duration_ms, random).await,
        }
        Ok(())
    }

    async fn stall_disk(&self, node: usize, duration_ms: u64) {
        let disk = self.world.disk(node);
        disk.pause();
        self.sleep_ms(duration_ms).await;
        disk.resume();
        // Stalled operations complete without counting as changes.
        self.audit.borrow_mut().forget_changes(node);
    }

    pub async fn isolate<T>(&self, node: usize, during: impl Future<Output = T>) -> T {
        self.outage(node, self.world.partition(&self.world.links_of(node), during)).await
    }

    pub async fn freeze<T>(&self, node: usize, during: impl Future<Output = T>) -> T {
        let machine = self.world.running(node).map(|running| running.machine);
        machine.iter().for_each(|machine| machine.freeze());
        let result = self.outage(node, during).await;
        machine.iter().for_each(|machine| machine.thaw());
        result
    }

    async fn outage<T>(&self, node: usize, during: impl Future<Output = T>) -> T {
        self.timeline.borrow_mut().begin_outage(node, self.now_ns());
        let result = during.await;
        self.timeline.borrow_mut().end_outage(node, self.now_ns());
        result
    }

    pub fn kill(&self, node: usize, is_power_loss: bool) {
        self.observe_metadata();
        self.trace(|| {
            format!("node {} {}", node + 1, if is_power_loss { "loses power" } else { "is killed" })
        });
        self.world.kill(node, is_power_loss);
        self.audit.borrow_mut().forget_changes(node);
        self.timeline.borrow_mut().begin_outage(node, self.now_ns());
    }

    /// Kills a node a few scheduler steps after it starts serving a writer, or after a second if none comes.
    pub async fn kill_mid_request(&self, node: usize, random: &mut Random) {
        let (sender, request_started) = flume::bounded(1);
        self.kill_triggers.borrow_mut().insert(node, sender);
        let _ = self
            .world
            .simulation
            .runtime()
            .timeout(Duration::from_secs(1), request_started.recv_async())
            .await;
        for _ in 0..random.below(48) {
            yield_now().await;
        }
        self.kill(node, random.below(2) == 0);
    }

    /// Starts a stopped node with one or two cores. A node that was decommissioned may refuse to start.
    pub async fn restart(&self, node: usize, seed: u64) -> Verdict {
        let mut random = Random::new(seed);
        if self.scenario.faults.contains(&Fault::DeleteHints) && random.below(2) == 0 {
            self.delete_hints(node);
        }
        let (cores, start_ns) = (1 + random.below(2) as usize, self.now_ns());
        self.trace(|| format!("node {} starts with {cores} cores", node + 1));
        self.timeline.borrow_mut().end_outage(node, start_ns);
        let result = self.world.start(node, cores).await;
        self.trace(|| format!("node {} has started: {result:?}", node + 1));
        self.audit.borrow_mut().forget_changes(node);
        self.observe_metadata();
        if self.audit.borrow().was_decommissioned(node) { Ok(()) } else { result }
    }

    /// Proposes moving a random shard to another node.
    async fn move_shard(&self, random: &mut Random) {
        let Some(running) = self.world.running(0) else { return };
        let cores = running.node.cores();
        let meta = cores.view().current();
        let shards: Vec<_> = meta.live_shards().collect();
        let Some((group, shard)) = shards.get(random.below(shards.len() as u64) as usize) else { return };
        let to = meta.nodes.iter().find(|node| node.is_data && !shard.has_replica_on(node.id));
        let Some((from, to)) = shard.serving_replicas().next().zip(to) else { return };
        let moves = vec![ShardMove { group: group.id, shard: shard.id, from, to: to.id }];
        let moved = cores.propose(Command::MoveShards { moves: moves.clone() }).await;
        self.trace(|| format!("{moves:?}: {moved:?}"));
        self.count("moves", u64::from(moved.is_ok()));
    }
}
