//! Faults that destroy data or duplicate a node, and the operator's response to them.
//!
//! Raft does not survive the loss of a majority, or a rollback of a voter that alone made an entry committed.
//! So at most one node per round loses or rolls back its metadata, and only if that is safe.

use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;

use super::checks::{Verdict, g7};
use super::disks::Contents;
use super::faults::Fault;
use super::history::Cause;
use super::run::Run;
use crate::oracle::Random;

/// How often the operator tries `DROP SERVER`, half a second apart. All other faults end before that.
const DROP_ATTEMPTS: u32 = 240;
/// How many bytes are flipped in turn to find one that a scan depends on.
const CORRUPTION_ATTEMPTS: u32 = 8;

/// The start of a journal record, and an offset in the body of every WAL record.
const RECORD_MAGIC: &[u8] = b"TMJR";
const RECORD_BODY_OFFSET: usize = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Directory {
    Meta,
    Data,
    Wal,
}

impl Directory {
    /// Returns the directory of a path. All three share one simulated disk.
    fn of(path: &str) -> Self {
        match path.split('/').next() {
            Some("journal") => Self::Meta,
            Some("wal") => Self::Wal,
            _ => Self::Data,
        }
    }
}

/// A copy of a running node's disk.
#[derive(Clone)]
pub struct Snapshot {
    disk: SimDisk,
    /// Whether the node was the only voter of fewer than three meta nodes. With this metadata it must elect
    /// itself if its peer is down, so the manual lists such a rollback as a limit.
    elects_itself: bool,
}

impl Run {
    pub fn snapshot(&self, node: usize) -> Snapshot {
        let running = self.world.running(node).expect("the node is not running").node;
        let meta_nodes = running.cores().view().current().nodes.iter().filter(|it| it.is_meta).count();
        let is_only_voter = running.voters_and_leader() == (1, Some(NodeId(running.cores().node())));
        Snapshot {
            disk: self.world.disk(node).durable_copy(),
            elects_itself: is_only_voter && meta_nodes < 3,
        }
    }

    /// Finds the nodes that may lose their metadata. The cluster must be healthy.
    pub fn choose_expendable_nodes(&self) {
        self.observe_metadata();
        let raft = self
            .nodes()
            .find_map(|node| self.world.running(node))
            .map(|running| running.node.voters_and_leader());
        let is_expendable = |node: &usize| match raft {
            Some((3.., _)) => true,
            Some((1, Some(leader))) => self.audit.borrow().id_of(*node) != Some(leader),
            _ => false,
        };
        self.expendable_nodes.replace(self.nodes().filter(is_expendable).collect());
    }

    /// Returns whether `fault` is possible on `node`. If the node may have to be replaced, no other node
    /// loses its metadata in this round.
    pub fn reserve(&self, fault: Fault, node: usize) -> bool {
        match fault {
            Fault::Wipe | Fault::Replace | Fault::Remove => self.reserve_metadata(node),
            Fault::Clone => self.nodes().len() >= 3 && self.data_nodes().any(|other| other == node),
            // An only replica that is corrupt cannot be copied, so an operation might never finish.
            Fault::CorruptBlock => self.scenario.operations.is_empty() || self.fewest_replicas.get() > 1,
            Fault::LinkDown
            | Fault::Isolate
            | Fault::Unreachable
            | Fault::RestartIsolated
            | Fault::LatePackets => self.nodes().len() > 1,
            // A link has only one wire.
            Fault::Narrow => self.nodes().len() > 1 && !self.timeline.borrow().has_narrow_link(),
            _ => true,
        }
    }

    fn reserve_metadata(&self, node: usize) -> bool {
        let is_expendable = self.expendable_nodes.borrow().contains(&node);
        self.expendable_nodes.borrow_mut().retain(|_| !is_expendable);
        is_expendable
    }

    /// Kills a node, damages its disk and restarts it. Replaces it if it refuses to start.
    pub async fn damage_node(
        &self,
        fault: Fault,
        node: usize,
        downtime_ms: u64,
        random: &mut Random,
    ) -> Verdict {
        self.kill_mid_request(node, random).await;
        let subset = 1 + random.below(10).min(6);
        let all = [Directory::Meta, Directory::Data, Directory::Wal].into_iter().enumerate();
        let mut directories: Vec<_> =
            all.filter(|(bit, _)| subset >> bit & 1 == 1).map(|(_, dir)| dir).collect();
        let mut may_replace = fault == Fault::Wipe;
        match fault {
            // Without any directory, the node would join under a new ID. The operator knows that.
            Fault::Wipe if directories.len() == 3 => return self.replace(node, random).await,
            Fault::Wipe => {
                self.snapshots.borrow_mut().remove(&node);
                self.restore(node, Cause::LostDirectory, &directories, &SimDisk::new(0));
            }
            Fault::Rollback => {
                let snapshots = self.snapshots.borrow().get(&node).cloned().unwrap_or_default();
                let snapshot = snapshots.get(random.below(snapshots.len() as u64) as usize);
                may_replace = directories.contains(&Directory::Meta)
                    && snapshot.is_none_or(|snapshot| !snapshot.elects_itself)
                    && self.others_have_all_metadata(node)
                    && self.reserve_metadata(node);
                if directories.contains(&Directory::Meta) && !may_replace {
                    directories = vec![Directory::Data, Directory::Wal];
                }
                if let Some(snapshot) = snapshot {
                    self.restore(node, Cause::Rollback, &directories, &snapshot.disk);
                }
            }
            Fault::CorruptWal => self.corrupt_wal(node, random),
            Fault::CorruptBlock => self.corrupt_block(node, random),
            _ => self.delete_hints(node),
        }
        self.sleep_ms(downtime_ms).await;
        match self.restart(node, random.next()).await {
            Err(_) if may_replace => self.replace(node, random).await,
            result => result,
        }
    }

    fn others_have_all_metadata(&self, node: usize) -> bool {
        let newest = self.audit.borrow().meta.index;
        let index = |other| Some(self.world.running(other)?.node.cores().view().current().index);
        let now = self.now_ns()..=self.now_ns();
        self.nodes().all(|other| other == node || index(other) == Some(newest))
            && self.timeline.borrow().during(&now).count() == 1
    }

    fn restore(&self, node: usize, cause: Cause, directories: &[Directory], source: &SimDisk) {
        self.trace(|| format!("node {}: {cause:?} of {directories:?}", node + 1));
        let damaged =
            self.world.disk(node).with_paths_from(source, |path| directories.contains(&Directory::of(path)));
        self.damage_disk(node, cause, damaged);
    }

    pub fn delete_hints(&self, node: usize) {
        self.trace(|| format!("node {} loses its hints", node + 1));
        let damaged =
            self.world.disk(node).with_paths_from(&SimDisk::new(0), |path| path.starts_with("hints"));
        self.damage_disk(node, Cause::DeletedHints, damaged);
    }

    /// Corrupts one of the last records of a WAL segment. Earlier ones are usually in files already.
    fn corrupt_wal(&self, node: usize, random: &mut Random) {
        let disk = self.world.disk(node).durable_copy();
        let mut records = Vec::new();
        for (path, bytes) in disk.files().into_iter().filter(|(path, _)| path.starts_with("wal/")) {
            let blocks = bytes.chunks(BLOCK_BYTES).enumerate().rev();
            let starts = blocks.filter(|(_, block)| block.starts_with(RECORD_MAGIC)).take(3);
            records.extend(starts.map(|(block, _)| (path.clone(), block * BLOCK_BYTES + RECORD_BODY_OFFSET)));
        }
        let Some((path, offset)) = records.get(random.below(records.len() as u64) as usize) else { return };
        self.trace(|| format!("node {}: {path} is corrupt at {offset}", node + 1));
        disk.flip_bits(path, *offset, 0x10);
        let is_detectable = Contents::read(&disk, &self.audit.borrow().shards()).has_corrupt_wal;
        self.damage_disk(node, if is_detectable { Cause::CorruptWal } else { Cause::CorruptWalTail }, disk);
    }

    /// Makes one of the node's replicas unreadable.
    fn corrupt_block(&self, node: usize, random: &mut Random) {
        let mut files = self.world.disk(node).durable_copy().files();
        files.retain(|(path, _)| path.ends_with(".tsm"));
        let shards = self.audit.borrow().shards();
        for _ in 0..CORRUPTION_ATTEMPTS {
            let Some((path, bytes)) = files.get(random.below(files.len() as u64) as usize) else { return };
            let used: Vec<usize> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
            let Some(offset) = used.get(random.below(used.len() as u64 / 2) as usize) else { return };
            let disk = self.world.disk(node).durable_copy();
            disk.flip_bits(path, *offset, 0x10);
            if Contents::read(&disk, &shards).unreadable.len() == 1 {
                self.trace(|| format!("node {}: {path} is corrupt at {offset}", node + 1));
                return self.damage_disk(node, Cause::CorruptBlock, disk);
            }
        }
    }

    /// Replaces a stopped node as the manual describes, without waiting for the data that only it has.
    pub async fn replace(&self, node: usize, random: &mut Random) -> Verdict {
        self.trace(|| format!("node {} gets an empty disk", node + 1));
        self.damage_disk(node, Cause::Removal, SimDisk::new(random.next()));
        self.snapshots.borrow_mut().remove(&node);
        self.drop_server(node, random).await?;
        self.restart(node, random.next()).await
    }

    /// Removes a node from the cluster, after dropping the shards that no other node has.
    async fn drop_server(&self, node: usize, random: &mut Random) -> Verdict {
        let mut result = Ok(());
        for _ in 0..DROP_ATTEMPTS {
            self.observe_metadata();
            let Some(id) = self.audit.borrow().id_of(node) else { return Ok(()) };
            let meta = self.audit.borrow().meta.clone();
            let others: Vec<_> = self.data_nodes().filter(|other| *other != node).collect();
            if let Some(client) = self.connect(others[random.below(others.len() as u64) as usize], random) {
                for (_, shard) in meta.live_shards() {
                    if shard.has_replica_on(id) && !shard.has_copy_besides(id) {
                        let _ = self.execute_statement(&client, &format!("DROP SHARD {}", shard.id.0)).await;
                    }
                }
                result = self.execute_statement(&client, &format!("DROP SERVER {id}")).await;
            }
            self.sleep_ms(500).await;
        }
        Err(format!("node {} cannot be removed: {result:?}", node + 1))
    }

    pub async fn remove_running_node(&self, node: usize, random: &mut Random) -> Verdict {
        match random.below(2) {
            0 => self.isolate(node, self.drop_server(node, random)).await?,
            _ => self.freeze(node, self.drop_server(node, random)).await?,
        }
        // The node's disk no longer counts as a copy.
        self.audit_disks();
        self.check("G7", g7::check_removed_node(self, node, random).await);
        self.kill(node, false);
        self.replace(node, random).await
    }

    pub async fn run_clone(&self, node: usize, random: &mut Random) {
        let clone = self.world.clone_node(node);
        let runtime = self.world.simulation.runtime();
        let started = runtime.timeout(Duration::from_secs(5), self.world.start(clone, 1)).await;
        self.trace(|| format!("the clone has started as node {}: {started:?}", clone + 1));
        self.check("G7", g7::check_clone(self, node, clone, random).await);
        self.world.kill(clone, false);
    }
}
