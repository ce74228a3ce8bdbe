use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark_engine::Error;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_meta::SubscriptionId;
use tidemark_runtime::Runtime;
use tidemark_runtime::sim::Simulation;

use super::super::files::{Files, UNREADABLE_NS_MAX};
use super::super::queue::{Queue, Queued};
use super::super::resources::Resources;
use super::{chunk, delete_tree, points_of};
use crate::cores::outbox::{DestinationStatus, QueueId};

const MIB: u64 = 1 << 20;
const LARGE: u64 = 1 << 30;

/// A queue, with the points that it has reported as dropped or rejected since it was opened.
struct Subject {
    disk: SimDisk,
    queue: Queue<SimDisk>,
    reported: Rc<Cell<u64>>,
}

fn simulate(seed: u64, test: impl AsyncFnOnce(Runtime) + 'static) {
    let simulation = Simulation::new(seed);
    let runtime = simulation.runtime();
    simulation.block_on(async move { test(runtime).await });
}

impl Subject {
    /// Opens a queue with segments and caches of 128 KiB.
    async fn open(runtime: &Runtime, disk: SimDisk, limit_bytes: u64) -> Self {
        let resources = Rc::new(Resources::new(runtime.clone(), limit_bytes, MIB));
        let (files, reported) =
            (Files::new(disk.clone(), "q".to_owned(), "state".to_owned(), resources), Rc::new(Cell::new(0)));
        let counter = Rc::clone(&reported);
        let queue =
            Queue::open(Rc::new(files), 1, Rc::new(move |points, _| counter.update(|it| it + points)));
        Self { disk, queue: queue.await.expect("failed to open the queue"), reported }
    }

    /// Cuts the power, and opens what remains after `damage`.
    async fn crash(self, damage: impl FnOnce(&SimDisk)) -> Self {
        let (disk, resources) = (self.disk.crash(), self.queue.resources());
        damage(&disk);
        Self::open(&resources.runtime, disk, resources.limit_bytes).await
    }

    /// Appends records of 100 points.
    async fn append(&self, records: u64) {
        for _ in 0..records {
            let next = self.queue.end().points;
            self.queue.append(&[chunk(next..next + 100)]).await.expect("failed to append");
        }
    }

    async fn maintain(&self) {
        self.queue.maintain().await.expect("failed to maintain the queue");
    }

    async fn read(&self, text_bytes_max: usize) -> Vec<Queued> {
        self.queue.read(text_bytes_max).await.expect("failed to read").0
    }

    /// Delivers the backlog, and returns its points.
    async fn drain(&self) -> Vec<u64> {
        let mut points = Vec::new();
        while self.queue.position() < self.queue.end() {
            for queued in self.read(usize::MAX).await {
                points.extend(points_of(&queued.chunk));
                self.queue.advance(queued.end, 0);
            }
        }
        points
    }

    /// Returns the status, after checking that it accounts for every point.
    fn status(&self) -> DestinationStatus {
        let mut status =
            DestinationStatus::opening(QueueId { subscription: SubscriptionId(1), destination: 0 });
        self.queue.fill_status(&mut status);
        let total = status.points + status.sent + status.dropped + status.rejected;
        assert_eq!(total, self.queue.end().points, "{status:?}");
        status
    }
}

/// Returns the path and contents of each segment with records, oldest first.
fn segments(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    let mut files = disk.files();
    files.retain(|(path, bytes)| path.starts_with("q/queue/0") && !bytes.is_empty());
    files.sort();
    files
}

#[test]
fn sender_that_keeps_up_reads_nothing_and_an_idle_queue_takes_no_space() {
    simulate(1, async |runtime| {
        let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
        for round in 0..50 {
            subject.append(3).await;
            assert_eq!(subject.queue.newest(), Some(chunk(round * 300 + 200..round * 300 + 300)));
            assert_eq!(subject.drain().await, Vec::from_iter(round * 300..round * 300 + 300));
            subject.maintain().await;
            assert!(segments(&subject.disk).len() <= 1);
        }
        assert_eq!(
            (subject.disk.reads(), subject.queue.newest(), subject.status().oldest_at),
            (0, None, None)
        );
        subject.queue.free_space().await.expect("failed to free the space");
        assert_eq!(segments(&subject.disk), []);
        let subject = subject.crash(|_| {}).await;
        subject.append(1).await;
        assert_eq!(subject.drain().await, Vec::from_iter(15_000..15_100));
        assert_eq!(subject.status().sent, 15_100);
    });
}

#[test]
fn opening_reads_only_the_end_of_a_large_backlog_whose_age_survives() {
    simulate(1, async |runtime| {
        let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
        subject.append(1).await;
        runtime.sleep(Duration::from_secs(100)).await;
        subject.append(400).await;
        subject.queue.close().await.expect("failed to close");
        let (before, reads) = (subject.status(), Cell::new(0));
        let subject = subject.crash(|disk| reads.set(disk.reads())).await;
        assert!(segments(&subject.disk).len() > 30);
        assert_eq!(subject.disk.reads() - reads.get(), 3, "the state and two segments must suffice");
        subject.maintain().await;
        assert_eq!(subject.status(), before);
        subject.append(1).await;
        assert_eq!(subject.drain().await, Vec::from_iter(0..40_200));
        assert_eq!(subject.reported.get(), 0);
    });
}

#[test]
fn limit_drops_the_oldest_points_but_spares_a_request_in_flight() {
    for is_delivered in [true, false] {
        simulate(1, async move |runtime| {
            let subject = Subject::open(&runtime, SimDisk::new(1), MIB).await;
            subject.append(1).await;
            let request = subject.read(1).await;
            for _ in 0..30 {
                subject.append(10).await;
                subject.maintain().await;
                assert!(segments(&subject.disk).iter().map(|it| it.1.len() as u64).sum::<u64>() <= MIB);
            }
            let dropped = subject.status().dropped;
            assert!(dropped > 20_000 && subject.queue.disk_bytes() > MIB / 4 * 3, "{dropped}");
            if is_delivered {
                subject.queue.advance(request[0].end, 0);
            }
            assert_eq!(subject.drain().await, Vec::from_iter(100 + dropped..30_100));
            let dropped = dropped + if is_delivered { 0 } else { 100 };
            assert_eq!((subject.status().dropped, subject.reported.get()), (dropped, dropped));
        });
    }
}

#[test]
fn corruption_loses_only_its_record_and_is_counted_exactly() {
    // The last record, and records at the start, in the middle and at the end of a sealed segment.
    for (segment, record) in [(2, 4), (0, 0), (1, 3), (1, 9)] {
        simulate(1, async move |runtime| {
            let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
            subject.append(25).await;
            subject.maintain().await;
            let flip = |disk: &SimDisk| disk.flip_bits(&segments(disk)[segment].0, record * 12_288 + 500, 1);
            let subject = subject.crash(flip).await;
            subject.append(1).await;
            let expected = (0..2_600).filter(|point| point / 100 != (segment * 10 + record) as u64);
            assert_eq!(subject.drain().await, Vec::from_iter(expected));
            assert_eq!((subject.status().dropped, subject.reported.get()), (100, 100));
        });
    }
}

#[test]
fn deletion_of_the_last_segment_keeps_the_older_ones() {
    simulate(1, async |runtime| {
        let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
        subject.append(25).await;
        subject.disk.remove_file(&segments(&subject.disk)[2].0).await.expect("failed to remove the file");
        runtime.sleep(Duration::from_secs(2)).await;
        subject.append(1).await;
        subject.maintain().await;
        let subject = subject.crash(|_| ()).await;
        assert_eq!(subject.drain().await, Vec::from_iter((0..2_000).chain(2_500..2_600)));
        assert_eq!(subject.status().dropped, 500);
    });
}

#[test]
fn unreadable_records_are_given_up_only_if_the_error_lasts() {
    for does_last in [false, true] {
        simulate(1, async move |runtime| {
            let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
            subject.append(50).await;
            // The read of the whole segment fails, and then that of its first 64 KiB.
            let hide_first_records = || subject.disk.fail_reads(0, 2);
            for _ in 0..2 {
                hide_first_records();
                assert!(matches!(subject.queue.read(1).await, Err(Error::Io { .. })));
                runtime.sleep(Duration::from_nanos(UNREADABLE_NS_MAX / 2)).await;
            }
            if does_last {
                hide_first_records();
            }
            let dropped = if does_last { 600 } else { 0 };
            assert_eq!(subject.drain().await, Vec::from_iter(dropped..5_000));
            assert_eq!(subject.status().dropped, dropped);
        });
    }
}

#[test]
fn lost_state_repeats_the_points_that_are_still_on_disk() {
    simulate(1, async |runtime| {
        let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
        subject.append(25).await;
        subject.drain().await;
        subject.maintain().await;
        let disk = subject.disk.with_paths_from(&SimDisk::new(2), |path| path.starts_with("state"));
        let subject = Subject::open(&runtime, disk, LARGE).await;
        assert_eq!(subject.drain().await, Vec::from_iter(2_000..2_500));
        assert_eq!(subject.status().dropped, 0);
    });
}

#[test]
fn deletion_before_a_new_segment_is_counted_and_fails_no_append() {
    simulate(1, async |runtime| {
        let subject = Subject::open(&runtime, SimDisk::new(1), LARGE).await;
        subject.append(5).await;
        delete_tree(&subject.disk, "q").await;
        // No check is due, so the first segment takes five more records.
        subject.append(20).await;
        assert_eq!((subject.status().dropped, subject.reported.get()), (1_000, 1_000));
        subject.maintain().await;
        let subject = subject.crash(|_| {}).await;
        assert_eq!(subject.drain().await, Vec::from_iter(1_000..2_500));
        assert_eq!((subject.status().dropped, subject.reported.get()), (1_000, 0));
    });
}

/// What the writers and the destination have seen, across restarts.
#[derive(Default)]
struct Model {
    acknowledged: Cell<u64>,
    /// The point after the last one that was delivered.
    delivered_end: Cell<u64>,
    has_gap: Cell<bool>,
}

/// Appends, sends and maintains at once, while the disk is full now and then.
async fn run_at_random(subject: &Subject, model: &Model, runtime: &Runtime) {
    let (queue, random) = (&subject.queue, |below: u64| runtime.random() % below);
    let pause = |ms_max| runtime.sleep(Duration::from_millis(random(ms_max)));
    let appends = async {
        for _ in 0..60 {
            let (next, sizes) = (queue.end().points, [1 + random(20), 1 + random(500)]);
            let chunks = [chunk(next..next + sizes[0]), chunk(next + sizes[0]..next + sizes[0] + sizes[1])];
            subject.disk.set_capacity((random(8) == 0).then(|| subject.disk.used_bytes() + random(8_192)));
            while let Err(error) = queue.append(&chunks).await {
                assert!(matches!(error, Error::DiskFull { .. }), "{error}");
                pause(20).await;
                subject.disk.set_capacity(None);
            }
            model.acknowledged.set(queue.end().points);
            pause(10).await;
        }
    };
    let sends = async {
        let (mut last, slowness) = (None, 1 + random(200));
        loop {
            let request = subject.read(random(100_000) as usize).await;
            pause(slowness).await;
            for queued in &request[..random(request.len() as u64 + 1) as usize] {
                let points = points_of(&queued.chunk);
                assert_eq!(
                    points,
                    Vec::from_iter(queued.end.points - points.len() as u64..queued.end.points)
                );
                assert!(last.replace(points[points.len() - 1]) < Some(points[0]), "points were reordered");
                model.has_gap.update(|has_gap| has_gap || points[0] > model.delivered_end.get());
                model.delivered_end.update(|end| end.max(queued.end.points));
                queue.advance(queued.end, random(2));
            }
            subject.status();
            runtime.sleep(Duration::from_millis(1)).await;
        }
    };
    let maintenance = async {
        loop {
            let _ = queue.maintain().await;
            subject.status();
            pause(50).await;
        }
    };
    or(appends, async { _ = zip(sends, maintenance).await }).await;
}

#[test]
fn power_cuts_and_a_full_disk_lose_nothing_that_is_not_counted() {
    for seed in 0..24 {
        simulate(seed, async move |runtime| {
            let limit_bytes = if seed % 2 == 0 { MIB } else { LARGE };
            let (mut subject, model) =
                (Subject::open(&runtime, SimDisk::new(seed), limit_bytes).await, Model::default());
            for _ in 0..4 {
                subject.disk.set_max_delay_polls(5);
                subject.disk.stop_at_change(subject.disk.changes() + runtime.random() % 150, StopMode::Hangs);
                or(subject.disk.stopped(), run_at_random(&subject, &model, &runtime)).await;
                subject = subject.crash(|disk| disk.set_capacity(None)).await;
                assert!(subject.queue.end().points >= model.acknowledged.get(), "seed {seed}");
            }
            let (rest, end) = (subject.drain().await, subject.queue.end().points);
            assert_eq!(rest, Vec::from_iter(end - rest.len() as u64..end), "seed {seed}");
            let has_gap = model.has_gap.get() || end - rest.len() as u64 > model.delivered_end.get();
            assert!(!has_gap || limit_bytes == MIB && subject.status().dropped > 0, "seed {seed}");
        });
    }
}
