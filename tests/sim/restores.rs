//! Seeded simulations of restores and imports that are paused or interrupted, mixed with writes, deletes and
//! rollbacks. `TIDEMARK_RESTORE_SEED` and `TIDEMARK_RESTORE_SEEDS` set the first seed and their number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tidemark::cores::{CoreReply, CoreRequest, FileRequest};
use tidemark::write::Consistency;
use tidemark_engine::codec::Encodings;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::data::{Column, ShardRef, Version};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{ImportPosition, RestoreRequest};
use tidemark_engine::tsm::TsmWriter;
use tidemark_model::{FieldType, SeriesKey, Value};
use tidemark_query::result::Cell;

use crate::anti_entropy::{owners, sleep};
use crate::cluster::{NODES, World, capture_as_configured, with_large_stack};
use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::outages::node;
use crate::repair::simulate_cluster;

/// The number of timestamps. All points are in one series, and each write or restore has its own value.
const TIMES: i64 = 40;

/// Covers several rounds of rebuilds and merges.
const CONVERGENCE_SECONDS: u64 = 600;

/// A response without a warning has what a reachable owner has held for this long. See docs/guarantees.md.
const VISIBLE_AFTER_NS: u64 = 5_000_000_000;

struct Scenario {
    world: Rc<World>,
    shard: ShardRef,
    owners: Vec<usize>,
    /// The values that each timestamp may have. An interrupted restore allows several.
    allowed: BTreeMap<i64, BTreeSet<Option<i64>>>,
    /// For each timestamp, the last step that began to change it.
    last_changes: BTreeMap<i64, i64>,
    /// For each node, the last step that rolled it back.
    last_rollbacks: [Option<i64>; NODES],
    steps: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Sender {
    Restore {
        replace: bool,
    },
    Import,
    /// A tool of release 0.1.1.
    PreviousRelease,
}

/// A restore on its way from owner to owner.
struct Restore {
    times: Range<i64>,
    value: i64,
    sender: Sender,
    /// The owners that it has yet to reach, last first.
    remaining: Vec<usize>,
    reaches_all: bool,
    position: Option<ImportPosition>,
    /// Until this time, queries may miss its points even if the sender has finished.
    visible_ns: u64,
}

impl Restore {
    fn import_id(&self) -> u64 {
        (self.value as u64 + 1) << 20
    }
}

impl Scenario {
    async fn start(world: Rc<World>, replicas: u64) -> Self {
        for index in 0..NODES {
            world.start(index, 1).await.expect("failed to start the node");
        }
        let first = node(&world, 0);
        first.query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await.expect("failed");
        first.write_with_consistency(Consistency::All, 0, "m v=-1i 0").await.expect("write failed");
        sleep(&world, 5).await;
        let meta = first.cores().view().current();
        let group = meta.retention_policy("db", "").and_then(|policy| policy.group_at(0)).expect("no group");
        let shard =
            ShardRef { group: group.id, shard: group.shard_for(SeriesKey::build(b"m", &[]).hash()).id };
        let allowed = (0..TIMES).map(|time| (time, [(time == 0).then_some(-1)].into())).collect();
        Self {
            owners: owners(&world),
            world,
            shard,
            allowed,
            last_changes: BTreeMap::new(),
            last_rollbacks: [None; NODES],
            steps: Vec::new(),
        }
    }

    /// Records a step, and returns its number.
    fn begin(&mut self, step: String) -> i64 {
        self.steps.push(format!("{}: {step}", self.steps.len()));
        self.steps.len() as i64 - 1
    }

    async fn send(&self, owner: usize, request: FileRequest) -> Option<Vec<u8>> {
        match node(&self.world, owner).cores().call(0, CoreRequest::File(request)).await {
            Ok(CoreReply::File(response)) => response.ok(),
            _ => None,
        }
    }

    /// Restores points to the owners `reached`, which may be fewer than all.
    async fn restore(&mut self, times: Range<i64>, reached: &[usize], replace: bool) {
        let mut restore = self.begin_restore(times, reached, replace);
        while self.continue_restore(&mut restore).await {}
    }

    fn begin_restore(&mut self, times: Range<i64>, reached: &[usize], replace: bool) -> Restore {
        let value = self.begin(format!("restore {times:?} to {reached:?}, replace: {replace}"));
        let sender = match (replace, value % 3) {
            (false, 1) => Sender::Import,
            (false, 2) => Sender::PreviousRelease,
            _ => Sender::Restore { replace },
        };
        let remaining = reached.iter().rev().copied().collect();
        let reaches_all = reached.len() == self.owners.len();
        Restore { times, value, sender, remaining, reaches_all, position: None, visible_ns: 0 }
    }

    /// Sends a restore to its next owner. Returns whether another one remains.
    async fn continue_restore(&mut self, restore: &mut Restore) -> bool {
        let Some(owner) = restore.remaining.pop() else { return false };
        let mut is_complete = self.install(restore, owner).await;
        // If the first owner lost the only copy, it had nothing to compare with when it started, and finds
        // out by polling. Later tools notice the loss when they complete the import.
        if restore.sender == Sender::PreviousRelease
            && owner == self.owners[1]
            && self.last_rollbacks[self.owners[0]] > Some(restore.value)
        {
            restore.visible_ns = self.world.simulation.now_ns() + VISIBLE_AFTER_NS;
        }
        let has_more = is_complete && !restore.remaining.is_empty();
        is_complete &= restore.reaches_all && !has_more;
        for owner in self.owners.iter().filter(|_| restore.sender != Sender::PreviousRelease) {
            let request = FileRequest::CompleteImport { shard: self.shard, import_id: restore.import_id() };
            is_complete = is_complete && self.send(*owner, request).await == Some(encode(&true));
        }
        while is_complete && self.world.simulation.now_ns() < restore.visible_ns {
            self.allow(restore, false);
            self.check().await;
            let left =
                Duration::from_nanos(restore.visible_ns.saturating_sub(self.world.simulation.now_ns()));
            self.world.simulation.runtime().sleep(left.min(Duration::from_secs(1))).await;
        }
        self.allow(restore, is_complete);
        has_more
    }

    /// Allows the values of a restore. A complete one also rules out what it replaces.
    fn allow(&mut self, restore: &Restore, is_complete: bool) {
        let replace = restore.sender == Sender::Restore { replace: true };
        for (time, allowed) in self.allowed.range_mut(restore.times.clone()) {
            // A change that overlaps the restore may come before or after it.
            let last_change = self.last_changes.entry(*time).or_default();
            *last_change = restore.value.max(*last_change);
            let is_overlapped = *last_change > restore.value;
            if replace || is_overlapped || allowed.contains(&None) {
                allowed.retain(|other| !is_complete || is_overlapped || !replace && other.is_some());
                allowed.insert(Some(restore.value));
            }
        }
    }

    /// Returns whether the owner has added the file.
    async fn install(&self, restore: &mut Restore, owner: usize) -> bool {
        let (shard, name, position) = (self.shard, restore.import_id(), restore.position.take());
        let bytes = file_with(restore.times.clone(), restore.value).await;
        self.send(owner, FileRequest::Put { shard, name, offset: 0, bytes }).await;
        let request = match restore.sender {
            Sender::Restore { replace } => {
                let (uploads, import_id) = (vec![name], name);
                let request = RestoreRequest { uploads, import_id, position, replace, ..Default::default() };
                FileRequest::Restore { shard, request: Box::new(request) }
            }
            sender => {
                let import_id = (sender == Sender::Import).then_some(name);
                FileRequest::Install { shard, name, import_id, position: position.map(Box::new) }
            }
        };
        let Some(response) = self.send(owner, request).await else { return false };
        restore.position = decode_prefix(&response).ok().flatten();
        restore.position.is_some() || restore.sender == Sender::PreviousRelease
    }

    async fn delete(&mut self, times: Range<i64>, through: usize) {
        let text = format!("DELETE FROM m WHERE time >= {} AND time < {}", times.start, times.end);
        node(&self.world, through).query(0, &text).await.expect("delete failed");
        let step = self.begin(text);
        self.last_changes.extend(times.clone().map(|time| (time, step)));
        self.allowed.extend(times.map(|time| (time, [None].into())));
    }

    async fn write(&mut self, time: i64, through: usize) {
        let (value, node) = (self.begin(format!("write {time}")), node(&self.world, through));
        let result = node.write_with_consistency(Consistency::All, 0, &format!("m v={value}i {time}")).await;
        self.last_changes.insert(time, value);
        let allowed = self.allowed.entry(time).or_default();
        allowed.retain(|_| result.is_err());
        allowed.insert(Some(value));
    }

    /// Restarts a node, with the data and WAL directories of `snapshot` if there is one.
    async fn restart(&mut self, index: usize, snapshot: Option<&SimDisk>) {
        let step = self.begin(format!("restart {index}, rolled back: {}", snapshot.is_some()));
        self.world.kill(index, true);
        if let Some(snapshot) = snapshot {
            let disk = self.world.disk(index).with_paths_from(snapshot, |path| !path.starts_with("journal"));
            self.world.set_disk(index, disk);
            self.last_rollbacks[index] = Some(step);
        }
        self.world.start(index, 1).await.expect("failed to start the node");
    }

    /// Queries every node, and checks the responses that have no warning. Returns whether all are like that,
    /// and equal.
    async fn check(&self) -> bool {
        let mut responses = Vec::new();
        for index in (0..NODES).filter(|index| self.world.running(*index).is_some()) {
            let result = node(&self.world, index).query(0, "SELECT v FROM m").await;
            let Some(result) = result.ok().filter(|result| result.messages.is_empty()) else { continue };
            let rows = result.series.iter().flat_map(|it| (0..it.rows()).map(move |row| (&it.values, row)));
            let points = rows.map(|(columns, row)| match (columns[0].get(row), columns[1].get(row)) {
                (Cell::Time(time), Cell::Integer(value)) => (time, value),
                cells => panic!("unexpected row {cells:?}"),
            });
            let points: BTreeMap<i64, i64> = points.collect();
            let wrong =
                self.allowed.iter().find(|(time, allowed)| !allowed.contains(&points.get(time).copied()));
            assert_eq!(wrong, None, "node {index} returned {points:?} after {:#?}", self.steps);
            responses.push(points);
        }
        responses.len() == NODES && responses.iter().all(|points| *points == responses[0])
    }

    async fn check_convergence(&self) {
        for _ in 0..CONVERGENCE_SECONDS / 5 {
            sleep(&self.world, 5).await;
            let is_current = |index| node(&self.world, index).cores().cluster_progress().behind.is_empty();
            // Replicas that count as current must be equal, without the help of anti-entropy.
            let (were_current, are_equal) = ((0..NODES).all(is_current), self.check().await);
            match were_current && (0..NODES).all(is_current) {
                true if are_equal => return,
                true => break,
                false => {}
            }
        }
        panic!("the replicas still differ after {:#?}", self.steps);
    }

    /// Only one owner is ever rolled back, so the others have all that was acknowledged.
    async fn run(&mut self, random: &mut Random) {
        let pick = |random: &mut Random, from: &[usize]| from[random.below(from.len() as u64) as usize];
        let (owners, mut snapshots) = (self.owners.clone(), Vec::new());
        let victim = pick(random, &owners);
        // A node that is down stops the watermark, so that all writes keep their versions.
        let stopped = (0..NODES).find(|index| !owners.contains(index)).filter(|_| random.below(2) == 0);
        stopped.iter().for_each(|index| self.world.kill(*index, false));
        let mut paused = None;
        for _ in 0..12 {
            snapshots.push(self.world.disk(victim).durable_copy());
            let start = random.below(TIMES as u64) as i64;
            let times = start..TIMES.min(start + 1 + random.below(15) as i64);
            let (owner, replace) = (pick(random, &owners), random.below(3) == 0);
            match random.below(16) {
                12.. => {
                    let mut restore =
                        paused.take().unwrap_or_else(|| self.begin_restore(times, &owners, replace));
                    self.begin(format!("send restore {} to its next owner", restore.value));
                    paused = self.continue_restore(&mut restore).await.then_some(restore);
                }
                0..2 => self.restore(times, &owners, replace).await,
                2..5 => self.restore(times, &[owner], replace).await,
                5..7 => self.delete(times, owner).await,
                7 => self.write(start, owner).await,
                8 => self.restart(owner, None).await,
                9..11 => {
                    let snapshot = &snapshots[random.below(snapshots.len() as u64) as usize];
                    self.restart(victim, Some(snapshot)).await;
                    if random.below(2) == 0 {
                        self.restore(times, &[victim], replace).await;
                    }
                }
                11 => {
                    self.begin("wait".to_owned());
                    sleep(&self.world, random.below(40)).await;
                }
            }
            tracing::info!(step = self.steps.last(), "finished a step");
            // Simulated requests can take no time, and the versions of simultaneous steps have no order.
            let pause = Duration::from_millis(10 + 1_000 * random.below(3));
            self.world.simulation.runtime().sleep(pause).await;
            self.check().await;
        }
        if let Some(index) = stopped {
            self.restart(index, None).await;
        }
        self.check_convergence().await;
    }
}

async fn file_with(times: Range<i64>, value: i64) -> Vec<u8> {
    let (disk, mut column) = (SimDisk::new(0), Column::empty(FieldType::Integer));
    times.clone().for_each(|_| column.push(Some(&Value::Integer(value))));
    let written = async {
        let mut writer = TsmWriter::create(&disk, "file.tsm", Encodings::HOT).await?;
        writer.begin_series(b"m")?;
        let field = writer.intern_field(b"v", FieldType::Integer);
        writer.write_rows(&Vec::from_iter(times), &[(field, &column)]).await?;
        writer.finish(Version::default(), Version::default()).await
    };
    written.await.expect("failed to write the file");
    disk.files().into_iter().next().expect("no file").1
}

#[test]
fn interrupted_restore_does_not_hide_the_loss_of_a_complete_one() {
    simulate_cluster(async |world| {
        let mut scenario = Scenario::start(world, 2).await;
        let owners = scenario.owners.clone();
        let snapshot = scenario.world.disk(owners[0]).durable_copy();
        scenario.restore(0..10, &owners, true).await;
        assert_eq!(scenario.allowed[&0], [Some(0)].into(), "the restore has not completed");
        scenario.restart(owners[0], Some(&snapshot)).await;
        for times in [10..20, 20..30] {
            scenario.restore(times, &owners[..1], false).await;
            scenario.check().await;
        }
        sleep(&scenario.world, 40).await;
        assert!(scenario.check().await);
    });
}

#[test]
fn restore_that_its_first_owner_lost_is_repaired_and_only_old_tools_report_success() {
    let check = |sender: Sender, is_complete: bool| {
        simulate_cluster(async move |world| {
            let mut scenario = Scenario::start(world, 2).await;
            let owners = scenario.owners.clone();
            let snapshot = scenario.world.disk(owners[0]).durable_copy();
            let mut restore = Restore { sender, ..scenario.begin_restore(1..10, &owners, false) };
            assert!(scenario.continue_restore(&mut restore).await);
            scenario.restart(owners[0], Some(&snapshot)).await;
            sleep(&scenario.world, 5).await;
            scenario.continue_restore(&mut restore).await;
            assert_eq!(!scenario.allowed[&1].contains(&None), is_complete);
            scenario.check().await;
            scenario.check_convergence().await;
        });
    };
    check(Sender::PreviousRelease, true);
    check(Sender::Import, false);
    check(Sender::Restore { replace: false }, false);
    check(Sender::Restore { replace: true }, false);
}

#[test]
fn restores_survive_random_faults() {
    with_large_stack(|| {
        let first = env_number("TIDEMARK_RESTORE_SEED", 1);
        for seed in first..first + env_number("TIDEMARK_RESTORE_SEEDS", 200) {
            println!("seed {seed}");
            let world = World::new(seed);
            let _log = capture_as_configured(&world.simulation);
            world.simulation.clone().block_on(async move {
                let mut random = Random::new(seed);
                let mut scenario = Scenario::start(world, 2 + seed % 2).await;
                scenario.run(&mut random).await;
                (0..NODES).for_each(|index| scenario.world.kill(index, false));
            });
        }
    });
}
