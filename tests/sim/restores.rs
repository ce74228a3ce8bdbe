//! Seeded simulations of restores and imports that are interrupted, mixed with deletes and with rollbacks of
//! a replica. `TIDEMARK_RESTORE_SEED` and `TIDEMARK_RESTORE_SEEDS` set the first seed and their number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use tidemark::cores::{CoreReply, CoreRequest, FileRequest};
use tidemark::write::Consistency;
use tidemark_engine::codec::CompressionTier;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::model::{Column, FieldType, SeriesKey, ShardRef, Value};
use tidemark_engine::store::RestoreRequest;
use tidemark_engine::tsm::TsmWriter;
use tidemark_query::result::Cell;

use crate::anti_entropy::{owners, sleep};
use crate::cluster::{NODES, World, capture_as_configured, with_large_stack};
use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::outages::node;
use crate::repair::simulate_cluster;

/// The number of timestamps. All points are in one series, and their value is their timestamp.
const TIMES: i64 = 40;

/// Covers a missing import being fetched, and two checks of anti-entropy.
const CONVERGENCE_SECONDS: u64 = 600;

struct Scenario {
    world: Rc<World>,
    shard: ShardRef,
    owners: Vec<usize>,
    /// For each timestamp, whether it must have a point. Not listed if an interrupted restore leaves it open.
    expected: BTreeMap<i64, bool>,
    imports: u64,
    steps: Vec<String>,
}

impl Scenario {
    async fn start(world: Rc<World>, replicas: u64) -> Self {
        for index in 0..NODES {
            world.start(index, 1).await.expect("failed to start the node");
        }
        let first = node(&world, 0);
        first.query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await.expect("failed");
        first.write_with_consistency(Consistency::All, 0, "m v=0i 0").await.expect("write failed");
        sleep(&world, 5).await;
        let meta = first.cores().view().current();
        let group = meta.retention_policy("db", "").and_then(|policy| policy.group_at(0)).expect("no group");
        let shard =
            ShardRef { group: group.id, shard: group.shard_for(SeriesKey::build(b"m", &[]).hash()).id };
        let (owners, expected) = (owners(&world), (0..TIMES).map(|time| (time, time == 0)).collect());
        Self { world, shard, owners, expected, imports: 0, steps: Vec::new() }
    }

    /// Restores points to the owners `reached`, which may be fewer than all.
    async fn restore(&mut self, times: Range<i64>, reached: &[usize], replace: bool) {
        self.steps.push(format!("restore {times:?} to {reached:?}, replace: {replace}"));
        self.imports += 1;
        let (shard, name, bytes) = (self.shard, self.imports, file_with(times.clone()).await);
        let mut is_complete = reached.len() == self.owners.len();
        for owner in reached {
            let import_id = self.imports << 20;
            let request = RestoreRequest { uploads: vec![name], import_id, replace, ..Default::default() };
            let install = match replace || name % 2 == 0 {
                true => FileRequest::Restore { shard, request },
                false => FileRequest::Install { shard, name, import_id },
            };
            for request in [FileRequest::Put { shard, name, offset: 0, bytes: bytes.clone() }, install] {
                let reply = node(&self.world, *owner).cores().call(0, CoreRequest::File(request)).await;
                is_complete &= matches!(reply, Ok(CoreReply::File(Ok(_))));
            }
        }
        assert!(is_complete || reached.len() < self.owners.len(), "a restore failed: {:#?}", self.steps);
        match is_complete {
            true => self.expected.extend(times.map(|time| (time, true))),
            false => self.expected.retain(|time, is_present| *is_present || !times.contains(time)),
        }
    }

    async fn delete(&mut self, times: Range<i64>, through: usize) {
        let text = format!("DELETE FROM m WHERE time >= {} AND time < {}", times.start, times.end);
        node(&self.world, through).query(0, &text).await.expect("delete failed");
        self.steps.push(text);
        self.expected.extend(times.map(|time| (time, false)));
    }

    async fn write(&mut self, time: i64, through: usize) {
        let (line, node) = (format!("m v={time}i {time}"), node(&self.world, through));
        match node.write_with_consistency(Consistency::All, 0, &line).await {
            Ok(()) => _ = self.expected.insert(time, true),
            Err(_) => _ = self.expected.remove(&time),
        }
        self.steps.push(line);
    }

    /// Restarts a node, with the data and WAL directories of `snapshot` if there is one.
    async fn restart(&mut self, index: usize, snapshot: Option<&SimDisk>) {
        self.steps.push(format!("restart {index}, rolled back: {}", snapshot.is_some()));
        self.world.kill(index, true);
        if let Some(snapshot) = snapshot {
            let disk = self.world.disk(index).with_paths_from(snapshot, |path| !path.starts_with("journal"));
            self.world.set_disk(index, disk);
        }
        self.world.start(index, 1).await.expect("failed to start the node");
    }

    /// Queries every node, and checks the responses that have no warning. Returns whether all are like that,
    /// and equal.
    async fn check(&self) -> bool {
        let mut responses = Vec::new();
        for index in 0..NODES {
            let result = node(&self.world, index).query(0, "SELECT v FROM m").await;
            let Some(result) = result.ok().filter(|result| result.messages.is_empty()) else { continue };
            let rows = result.series.iter().flat_map(|it| (0..it.rows()).map(|row| it.values[0].get(row)));
            let time_of = |cell| if let Cell::Time(time) = cell { time } else { panic!("a row has no time") };
            let times: BTreeSet<i64> = rows.map(time_of).collect();
            let wrong = self.expected.iter().find(|(time, is_present)| times.contains(time) != **is_present);
            assert_eq!(wrong, None, "node {index} returned {times:?} after {:#?}", self.steps);
            responses.push(times);
        }
        responses.len() == NODES && responses.iter().all(|times| *times == responses[0])
    }

    async fn check_convergence(&self) {
        for _ in 0..CONVERGENCE_SECONDS / 5 {
            sleep(&self.world, 5).await;
            let is_current = |index| node(&self.world, index).cores().cluster_progress().behind.is_empty();
            if self.check().await && (0..NODES).all(is_current) {
                return;
            }
        }
        panic!("the replicas still differ after {:#?}", self.steps);
    }

    /// Only one owner is ever rolled back, so the others have all that was acknowledged.
    async fn run(&mut self, random: &mut Random) {
        let pick = |random: &mut Random, from: &[usize]| from[random.below(from.len() as u64) as usize];
        let (owners, mut snapshots) = (self.owners.clone(), Vec::new());
        let victim = pick(random, &owners);
        for _ in 0..12 {
            snapshots.push(self.world.disk(victim).durable_copy());
            let start = random.below(TIMES as u64) as i64;
            let times = start..TIMES.min(start + 1 + random.below(15) as i64);
            let (owner, replace) = (pick(random, &owners), random.below(3) == 0);
            match random.below(12) {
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
                _ => {
                    self.steps.push("wait".to_owned());
                    sleep(&self.world, random.below(40)).await;
                }
            }
            tracing::info!(step = self.steps.last(), "finished a step");
            sleep(&self.world, random.below(3)).await;
            self.check().await;
        }
        self.check_convergence().await;
    }
}

async fn file_with(times: Range<i64>) -> Vec<u8> {
    let (disk, mut column) = (SimDisk::new(0), Column::empty(FieldType::Integer));
    times.clone().for_each(|time| column.push(Some(&Value::Integer(time))));
    let written = async {
        let mut writer = TsmWriter::create(&disk, "file.tsm", CompressionTier::Hot).await?;
        writer.begin_series(b"m")?;
        let field = writer.intern_field(b"v", FieldType::Integer);
        writer.write_rows(&Vec::from_iter(times), &[(field, &column)]).await?;
        writer.finish((0, 0), (0, 0)).await
    };
    written.await.expect("failed to write the file");
    disk.files().into_iter().next().expect("no file").1
}

#[test]
fn replica_that_swaps_one_import_for_another_gets_both() {
    simulate_cluster(async |world| {
        let mut scenario = Scenario::start(world, 2).await;
        let owners = scenario.owners.clone();
        let snapshot = scenario.world.disk(owners[0]).durable_copy();
        scenario.restore(1..10, &owners, false).await;
        scenario.restart(owners[0], Some(&snapshot)).await;
        scenario.restore(10..20, &owners[..1], false).await;
        scenario.check().await;
        scenario.restore(20..30, &owners[..1], false).await;
        scenario.expected.extend((10..30).map(|time| (time, true)));
        sleep(&scenario.world, 40).await;
        assert!(scenario.check().await);
    });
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
