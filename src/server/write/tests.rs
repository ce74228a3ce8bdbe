//! Tests of the write path against an in-memory backend.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use tidemark_engine::Error;
use tidemark_engine::data::{Batch, DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, Version};
use tidemark_engine::index::fields::FieldTypeConflict;
use tidemark_engine::store::{DropReason, WriteOutcome};
use tidemark_meta::{ClusterMeta, DatabaseInfo, MetaError, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};

use futures_lite::future::block_on;
use tidemark_line_protocol::Precision;
use tidemark_model::FieldType;

use super::*;
use crate::cores::outbox::Outboxes;
use crate::cores::series_watch::SeriesWatch;

const HOUR: i64 = 3_600_000_000_000;
const NOW: i64 = 400_000 * HOUR;
/// The id of `db.autogen`.
pub(crate) const POLICY: RetentionPolicyId = RetentionPolicyId(2);

/// A backend that records the batches it receives and can inject failures.
#[derive(Default)]
pub(crate) struct FakeBackend {
    pub(super) meta: RefCell<Arc<ClusterMeta>>,
    groups_created: Cell<u64>,
    /// Received batches by shard id.
    received: RefCell<BTreeMap<u64, Vec<Batch>>>,
    /// Rows with these field names are dropped as type conflicts.
    pub(super) conflicting_fields: RefCell<Vec<Vec<u8>>>,
    pub(crate) injected_error: RefCell<Option<Error>>,
    /// Returned for every batch after storing it, as when too few replicas respond.
    error_after_storing: RefCell<Option<WriteError>>,
    /// Makes shard group creation fail.
    has_no_leader: Cell<bool>,
    pub(super) renames_before_next_group: Cell<bool>,
    yields: Cell<u64>,
    /// The most batches that were sent at once.
    batches_peak: Cell<usize>,
    watch: RefCell<Option<Arc<SeriesWatch>>>,
    pub(super) outboxes: Option<Outboxes>,
}

/// Returns a database named `db`. Its two policies have the ids that follow `id`.
fn database_info(id: u64, duration: i64) -> Arc<DatabaseInfo> {
    let policy = |id, name: &str, duration| {
        Arc::new(RetentionPolicyInfo {
            id: RetentionPolicyId(id),
            name: name.to_owned(),
            duration,
            shard_group_duration: HOUR,
            replica_n: 1,
            shard_groups: Default::default(),
            subscriptions: Vec::new(),
            durable_subscriptions: Vec::new(),
            bucket: Default::default(),
            write_limits: Default::default(),
        })
    };
    Arc::new(DatabaseInfo {
        id: DatabaseId(id),
        name: "db".to_owned(),
        default_retention_policy: "autogen".to_owned(),
        retention_policies: vec![policy(id + 1, "autogen", duration), policy(id + 2, "other", 0)],
        continuous_queries: Vec::new(),
        series_limit: Default::default(),
    })
}

/// Returns a backend with the database `db`, whose default policy retains data for `duration` ns.
pub(crate) fn fake_backend(duration: i64) -> FakeBackend {
    let meta = ClusterMeta { databases: vec![database_info(1, duration)], ..ClusterMeta::default() };
    FakeBackend { meta: RefCell::new(Arc::new(meta)), ..FakeBackend::default() }
}

impl Backend for FakeBackend {
    fn metadata(&self) -> Arc<ClusterMeta> {
        self.meta.borrow().clone()
    }

    fn series_watch(&self, _: DatabaseId) -> Option<Arc<SeriesWatch>> {
        self.watch.borrow().clone()
    }

    async fn create_shard_group(
        &self,
        NewGroup { database, policy, timestamp, .. }: NewGroup<'_>,
    ) -> Result<(), MetaError> {
        if self.renames_before_next_group.take() {
            self.rename_and_reuse_name();
        }
        if self.has_no_leader.get() {
            return Err(MetaError::Unavailable("no leader".to_owned()));
        }
        let group_id = self.groups_created.get() + 1;
        self.groups_created.set(group_id);
        let mut meta = (**self.meta.borrow()).clone();
        let position = meta.databases.iter().position(|it| it.name == database).expect("database not found");
        let mut database = (*meta.databases[position]).clone();
        let at = database
            .retention_policies
            .iter()
            .position(|existing| existing.name == policy)
            .expect("retention policy not found");
        let mut updated_policy = (*database.retention_policies[at]).clone();
        let start = timestamp - timestamp.rem_euclid(HOUR);
        let shard = |shard_index| ShardInfo {
            id: ShardId(group_id * 10 + shard_index),
            epoch: 0,
            owners: Vec::new(),
        };
        updated_policy.shard_groups.insert(Arc::new(ShardGroupInfo {
            id: ShardGroupId(group_id),
            start,
            end: start + HOUR,
            deleted_at: None,
            type_authority: NodeId(1),
            last_delete: Version::default(),
            fingerprint: 0,
            shards: (0..4).map(shard).collect(),
        }));
        database.retention_policies[at] = Arc::new(updated_policy);
        meta.databases[position] = Arc::new(database);
        *self.meta.borrow_mut() = Arc::new(meta);
        Ok(())
    }

    fn next_write_version(&self) -> Version {
        Version::new(7, 1)
    }

    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        _: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        self.batches_peak.set(self.batches_peak.get().max(batches.len()));
        futures_lite::future::yield_now().await;
        if let Some(error) = self.injected_error.borrow().clone() {
            return batches.iter().map(|_| Err(error.clone().into())).collect();
        }
        let mut outcomes = Vec::new();
        for routed in batches {
            let write = &routed.write;
            assert_eq!((write.shard, write.group), (routed.shard().id, routed.group.id));
            // Each batch must be valid and belong to this shard.
            let batch =
                Batch::from_bytes(write.batch.as_bytes().to_vec()).expect("failed to decode the batch");
            let mut outcome = WriteOutcome::default();
            for (at, row) in batch.rows().enumerate() {
                let layout = batch.layout(row.layout);
                let conflict = layout
                    .fields()
                    .find(|(_, name)| self.conflicting_fields.borrow().iter().any(|c| c == name));
                if let Some((input_type, field)) = conflict {
                    outcome.dropped += 1;
                    outcome.dropped_rows.push(at as u32);
                    outcome.first_dropped.get_or_insert((
                        at as u32,
                        DropReason::FieldTypeConflict(FieldTypeConflict {
                            measurement: layout.measurement().to_vec(),
                            field: field.to_vec(),
                            input_type,
                            existing: FieldType::Float,
                        }),
                    ));
                }
            }
            outcomes.push(self.error_after_storing.borrow().clone().map_or(Ok(outcome), Err));
            self.received.borrow_mut().entry(write.shard.0).or_default().push(batch);
        }
        outcomes
    }

    fn outboxes(&self) -> Option<&Outboxes> {
        self.outboxes.as_ref()
    }

    async fn yield_now(&self) {
        self.yields.set(self.yields.get() + 1);
    }
}

impl FakeBackend {
    pub(crate) fn groups_created(&self) -> u64 {
        self.groups_created.get()
    }

    /// Renames `db` to `old`, and creates another `db`.
    pub(crate) fn rename_and_reuse_name(&self) {
        let mut meta = ClusterMeta::clone(&self.metadata());
        meta.databases.iter_mut().for_each(|database| Arc::make_mut(database).name = "old".into());
        meta.databases.push(database_info(4, 0));
        meta.last_id = 6;
        *self.meta.borrow_mut() = Arc::new(meta);
    }

    pub(crate) fn set_series_limit(&self, limit: tidemark_meta::SeriesLimit, watch: SeriesWatch) {
        let mut meta = self.meta.borrow_mut();
        Arc::make_mut(&mut Arc::make_mut(&mut meta).databases[0]).series_limit = limit;
        self.watch.replace(Some(Arc::new(watch)));
    }

    pub(crate) fn watch(&self) -> Arc<SeriesWatch> {
        self.watch.borrow().clone().expect("the database has no limit")
    }

    /// Drops every database.
    pub(crate) fn drop_all(&self) {
        *self.meta.borrow_mut() = Arc::new(ClusterMeta::default());
    }
}

impl Writer<FakeBackend> {
    /// Starts a client's streaming write to the default policy.
    pub(crate) fn stream_to_db(&self) -> Option<StreamingWrite<'_, 'static, FakeBackend>> {
        self.begin_streaming(request(""), &ForwardPath::default())
    }
}

pub(crate) fn request(policy: &str) -> WriteRequest<'_> {
    WriteRequest {
        database: "db",
        retention_policy: policy,
        destination_id: None,
        precision: Precision::Nanosecond,
        consistency: Consistency::One,
        now: NOW,
        unsigned: false,
        validate_keys: false,
    }
}

fn write(writer: &Writer<FakeBackend>, body: &str) -> Result<WriteSummary, WriteError> {
    block_on(writer.write_lines(&request(""), body.as_bytes()))
}

/// Returns the encoded batches that each shard received.
pub(crate) fn sent_batches(writer: &Writer<FakeBackend>) -> Vec<(u64, Vec<Vec<u8>>)> {
    let bytes = |batches: &Vec<Batch>| batches.iter().map(|batch| batch.as_bytes().to_vec()).collect();
    writer.backend().received.borrow().iter().map(|(shard, batches)| (*shard, bytes(batches))).collect()
}

/// Returns the series key and timestamp of every received row, sorted.
pub(crate) fn rows(writer: &Writer<FakeBackend>) -> Vec<(String, i64)> {
    let received = writer.backend().received.borrow();
    let mut rows: Vec<_> = received
        .values()
        .flatten()
        .flat_map(|batch| {
            let keys = batch.series().decode_all();
            let key = |series: u32| String::from_utf8_lossy(keys.get(series).1).into_owned();
            batch.rows().map(|row| (key(row.series), row.timestamp)).collect::<Vec<_>>()
        })
        .collect();
    rows.sort();
    rows
}

/// Returns the key, timestamp, field names and values of every row without a conflict, in the order of their
/// keys and timestamps, and then of their arrival.
pub(crate) fn stored_rows(writer: &Writer<FakeBackend>) -> Vec<(Vec<u8>, i64, Vec<u8>)> {
    let (mut rows, conflicting) = (Vec::new(), writer.backend().conflicting_fields.borrow());
    for batch in writer.backend().received.borrow().values().flatten() {
        let keys = batch.series().decode_all();
        for row in batch.rows() {
            let names = Vec::from_iter(batch.layout(row.layout).fields().map(|(_, name)| name.to_vec()));
            if !names.iter().any(|name| conflicting.contains(name)) {
                let fields = [&names.join(&b',')[..], row.values].concat();
                rows.push((keys.get(row.series).1.to_vec(), row.timestamp, fields));
            }
        }
    }
    rows.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
    rows
}

#[test]
fn points_of_uncached_series_are_written() {
    let writer = Writer::new(fake_backend(0));
    // Send enough bodies without repeated series that the parser stops caching them.
    let mut expected = Vec::new();
    for body in 0..8 {
        // Every tenth point repeats the previous series.
        let number = |at: i64| at - i64::from(at % 10 == 9);
        let series = |at: i64| format!("cpu,host=h{body}_{},padding={}", number(at), "x".repeat(100));
        let lines: Vec<_> = (0..10_000).map(|at| format!("{} v={at}i {}", series(at), NOW + at)).collect();
        assert_eq!(write(&writer, &lines.join("\n")), Ok(WriteSummary { points: 10_000 }));
        expected.extend((0..10_000).map(|at| (series(at), NOW + at)));
    }
    expected.sort();
    assert!(rows(&writer) == expected, "received points differ from those written");
}

#[test]
fn each_point_reaches_its_shard_exactly_once() {
    let writer = Writer::new(fake_backend(0));
    let lines: Vec<_> =
        (0..500).map(|at| format!("cpu,host=h{} v={at}i {}", at % 37, NOW + (at % 5) * HOUR + at)).collect();
    assert_eq!(write(&writer, &lines.join("\n")), Ok(WriteSummary { points: 500 }));
    assert_eq!(writer.backend().groups_created.get(), 5);
    let mut expected: Vec<_> =
        (0..500).map(|at| (format!("cpu,host=h{}", at % 37), NOW + (at % 5) * HOUR + at)).collect();
    expected.sort();
    assert_eq!(rows(&writer), expected);
    let meta = writer.backend().metadata();
    for (shard, batches) in &*writer.backend().received.borrow() {
        assert_eq!(batches.len(), 1, "one batch per shard");
        let policy = meta.retention_policy("db", "").expect("retention policy not found");
        let group = policy
            .shard_groups
            .iter()
            .find(|g| g.shards.iter().any(|s| s.id.0 == *shard))
            .expect("no shard group contains the shard");
        let series = batches[0].series().decode_all();
        let keys: Vec<_> = (0..batches[0].series_count() as u32).map(|s| series.get(s).1.to_vec()).collect();
        let mut distinct = keys.clone();
        distinct.sort();
        distinct.dedup();
        assert_eq!(distinct.len(), keys.len(), "a series must appear once per batch");
        for row in batches[0].rows() {
            assert!(group.range().contains(row.timestamp));
            assert_eq!(group.shard_for(series.get(row.series).0).id.0, *shard);
        }
    }
}

#[test]
fn large_body_is_sent_in_several_batches_and_yields() {
    let writer = Writer::new(fake_backend(0));
    let body: String =
        (0..600_000).map(|at| format!("cpu,host=h{} v={at}i {}\n", at % 100, NOW + at)).collect();
    assert_eq!(write(&writer, &body), Ok(WriteSummary { points: 600_000 }));
    assert_eq!(rows(&writer).len(), 600_000);
    assert!(writer.backend().yields.get() > 20);
    assert!(writer.backend().received.borrow().values().all(|batches| batches.len() > 1));
}

#[test]
fn long_keys_are_compressed_once_all_nodes_can_read_them() {
    let line = |id| format!("m,id={id},path={} v=1 {NOW}\n", "/kubepods".repeat(30));
    let [before, after] = [5, 6].map(|feature_level| {
        let backend = fake_backend(0);
        Arc::make_mut(&mut backend.meta.borrow_mut()).feature_level = feature_level;
        let writer = Writer::new(backend);
        write(&writer, &String::from_iter((0..1000).map(line))).expect("write failed");
        let bytes: usize = sent_batches(&writer).iter().map(|(_, batches)| batches.concat().len()).sum();
        (bytes, rows(&writer))
    });
    assert!(before.0 > 300_000 && after.0 < 30_000, "{} and {} bytes", before.0, after.0);
    assert_eq!(before.1, after.1);
}

#[test]
fn compression_setting_shrinks_batches_of_numbers_and_enlarges_none() {
    let sent = |lines: i64, feature_level, compression| {
        let backend = fake_backend(0);
        Arc::make_mut(&mut backend.meta.borrow_mut()).feature_level = feature_level;
        let writer = Writer::new(backend).with_compression(compression);
        let line = |at| format!("cpu,host=server{},region=eu-west idle={}.5,user=3 {NOW}\n", at, at % 7);
        write(&writer, &String::from_iter((0..lines).map(line))).expect("write failed");
        let bytes: usize = sent_batches(&writer).iter().map(|(_, batches)| batches.concat().len()).sum();
        (bytes, rows(&writer))
    };
    for lines in [1, 30, 1000] {
        let (plain, compressed) = (sent(lines, 6, false), sent(lines, 6, true));
        let bytes_max = if lines == 1 { plain.0 } else { plain.0 * 9 / 10 };
        assert!(compressed.0 <= bytes_max, "{lines} lines: {} of {} bytes", compressed.0, plain.0);
        assert_eq!(compressed.1, plain.1);
        assert_eq!(sent(lines, 5, true), plain, "an older node could not read the batches");
    }
}

#[test]
fn failed_send_does_not_stop_the_rest_of_the_body() {
    let writer = Writer::new(fake_backend(0));
    *writer.backend().error_after_storing.borrow_mut() = Some(WriteError::too_few_replicas(2, "down"));
    let text = "x".repeat(10_000);
    let body: String = (0..1_000).map(|at| format!("m s=\"{text}\" {}\n", NOW + at)).collect();
    assert_eq!(write(&writer, &body), Err(WriteError::too_few_replicas(2, "down")));
    assert_eq!(rows(&writer).len(), 1_000);
}

#[test]
fn failed_group_creation_affects_only_its_points() {
    let writer = Writer::new(fake_backend(0));
    write(&writer, "m v=1").expect("failed to create the current shard group");
    writer.backend().has_no_leader.set(true);
    let body = format!("a v=1\nb v=1 {}\nc v=1", NOW + HOUR);
    assert_eq!(write(&writer, &body), Err(WriteError::Unavailable("no leader".to_owned())));
    assert_eq!(rows(&writer), ["a", "c", "m"].map(|name| (name.to_owned(), NOW)));
    writer.backend().has_no_leader.set(false);
    assert_eq!(write(&writer, &body), Ok(WriteSummary { points: 3 }));
}

#[test]
fn body_spanning_many_groups_is_fully_written() {
    let writer = Writer::new(fake_backend(0));
    let body: String = (0..3_000).map(|at| format!("cpu v={at}i {}\n", NOW - at * HOUR)).collect();
    // The second write does not pause to create groups.
    for round in 1..=2 {
        assert_eq!(write(&writer, &body), Ok(WriteSummary { points: 3_000 }));
        assert_eq!(rows(&writer).len(), round * 3_000);
        assert_eq!(writer.backend().batches_peak.get(), router::BATCHES_MAX);
    }
}

#[test]
fn blank_bodies_succeed() {
    let writer = Writer::new(fake_backend(0));
    for body in ["", "\n\n", "# nothing\n"] {
        assert_eq!(write(&writer, body), Ok(WriteSummary { points: 0 }));
    }
    assert!(writer.backend().received.borrow().is_empty());
}

fn check_error(writer: &Writer<FakeBackend>, body: &str, status: u16, text: &str) {
    let error = write(writer, body).expect_err(text);
    assert_eq!((error.status(), error.to_string().as_str()), (status, text));
}

#[test]
fn partial_write_reports_the_first_rejected_line() {
    let writer = Writer::new(fake_backend(24 * HOUR));
    check_error(
        &writer,
        "m v=\nm",
        400,
        "unable to parse 'm v=': missing field value\nunable to parse 'm': missing fields",
    );
    assert!(rows(&writer).is_empty());
    check_error(
        &writer,
        "m v=1\nm v=1,",
        400,
        "partial write: unable to parse 'm v=1,': invalid field format dropped=0",
    );
    assert_eq!(rows(&writer), [("m".to_owned(), NOW)]);
    check_error(&writer, "m v=1 1\nm v=2", 400, "partial write: points beyond retention policy dropped=1");
    writer.backend().conflicting_fields.borrow_mut().push(b"bad".to_vec());
    check_error(
        &writer,
        "m v=1\nm,t=a bad=1i\nm,t=b bad=1i\nm v=1 1\nm,time=1 v=1",
        400,
        "partial write: field type conflict: input field \"bad\" on measurement \"m\" is type integer, \
         already exists as type float dropped=4",
    );
    check_error(
        &writer,
        "m v=1 1\nm,t=a bad=1i",
        400,
        "partial write: points beyond retention policy dropped=2",
    );
    check_error(
        &writer,
        "m time=1\nm v=",
        400,
        "partial write: invalid field name: input field \"time\" on measurement \"m\" is invalid dropped=1",
    );
}

#[test]
fn unknown_database_or_policy_is_rejected() {
    let writer = Writer::new(fake_backend(0));
    let error = |database, policy| {
        let request = WriteRequest { database, ..request(policy) };
        block_on(writer.write_lines(&request, b"m v=1")).expect_err("the write must be rejected").to_string()
    };
    assert_eq!(error("nope", ""), "database not found: \"nope\"");
    assert_eq!(error("db", "zz"), "retention policy not found: zz");
}

#[test]
fn full_write_pool_returns_a_retryable_error() {
    let writer = Writer::new(fake_backend(0));
    *writer.backend().injected_error.borrow_mut() = Some(Error::Full { what: "write pool".into() });
    let error = write(&writer, "m v=1").expect_err("the write must fail while the pool is full");
    assert_eq!((error.status(), error.retry_after()), (503, Some(1)));
    *writer.backend().injected_error.borrow_mut() = None;
    assert_eq!(write(&writer, "m v=1"), Ok(WriteSummary { points: 1 }), "the retry must succeed");
}

#[test]
fn partial_write_counts_every_stored_point() {
    let writer = Writer::new(fake_backend(HOUR));
    writer.backend().conflicting_fields.borrow_mut().push(b"bad".to_vec());
    let body = b"m v=1\nn v=1\nm v=1 1\nm,time=1 v=1\nm,t=a bad=1i";
    let result = block_on(writer.write_lines(&request(""), body));
    assert!(matches!(result, Err(WriteError::Partial { dropped: 3, written: 2, .. })), "{result:?}");
}

#[test]
fn write_uses_the_named_retention_policy() {
    let writer = Writer::new(fake_backend(HOUR));
    let written = block_on(writer.write_lines(&request("other"), b"m v=1 1\nm v=2 2"));
    assert_eq!(written, Ok(WriteSummary { points: 2 }));
}

fn subscribe(writer: &Writer<FakeBackend>) -> flume::Receiver<subscription_tap::Lines> {
    let (sender, receiver) = flume::unbounded();
    writer.taps.replace(vec![subscription_tap::SubscriberQueue {
        policy: POLICY,
        sender,
        backlog: Default::default(),
        writes_max: u64::MAX,
        bytes_max: 1 << 20,
        on_overflow: std::rc::Rc::new(|_| {}),
    }]);
    receiver
}

#[test]
fn subscribers_get_points_that_a_failed_write_stored() {
    let writer = Writer::new(fake_backend(0));
    let receiver = subscribe(&writer);
    for error in [WriteError::too_few_replicas(2, "down"), WriteError::Timeout] {
        *writer.backend().error_after_storing.borrow_mut() = Some(error.clone());
        assert_eq!(write(&writer, "m v=1 5"), Err(error));
        assert_eq!(receiver.try_recv().expect("the subscriber received nothing").bytes, "m v=1 5\n");
    }
    *writer.backend().injected_error.borrow_mut() = Some(Error::Full { what: "write pool".into() });
    write(&writer, "m v=1 5").expect_err("the write must fail while the pool is full");
    assert!(receiver.is_empty(), "nothing was stored");
}

/// Prometheus, Graphite, OpenTSDB, collectd and `SELECT INTO` write points without line protocol.
#[test]
fn structured_points_are_routed_and_published_like_lines() {
    let writer = Writer::new(fake_backend(24 * HOUR));
    let receiver = subscribe(&writer);
    writer.late_tracker.replace_watches(vec![crate::cores::request::LatePointsWatch {
        id: 0,
        policy: Some(POLICY),
        database: "db".to_owned(),
        retention_policy: "autogen".to_owned(),
        measurement: None,
        before: NOW,
        granularity_ns: 10,
    }]);
    let mut points = Points::default();
    for (value, time) in [(1, NOW), (2, NOW - 2 * HOUR), (3, 1), (4, NOW)] {
        let series = points.series(b"m", [(&b"t"[..], &b"a b"[..])]);
        points.add(series, time, [(&b"v"[..], tidemark_model::Value::Integer(value))]);
    }
    let error =
        block_on(writer.write_points(&request(""), &points)).expect_err("the expired point must be rejected");
    assert_eq!(error.to_string(), "partial write: points beyond retention policy dropped=1");
    let key = r"m,t=a\ b".to_owned();
    assert_eq!(rows(&writer), [(key.clone(), NOW - 2 * HOUR), (key.clone(), NOW), (key.clone(), NOW)]);
    let copied = receiver.try_recv().expect("the subscriber received nothing").bytes;
    let lines: String = [(1, NOW), (2, NOW - 2 * HOUR), (3, 1), (4, NOW)]
        .map(|(value, time)| format!("{key} v={value}i {time}\n"))
        .concat();
    assert_eq!(String::from_utf8_lossy(&copied), lines);
    assert_eq!(writer.late_tracker.replace_watches(Vec::new()).len(), 1);
}

#[test]
fn points_outside_the_write_limits_are_dropped() {
    let mut backend = fake_backend(0);
    let database = Arc::make_mut(&mut Arc::make_mut(backend.meta.get_mut()).databases[0]);
    Arc::make_mut(&mut database.retention_policies[0]).write_limits =
        tidemark_meta::WriteLimits { future: HOUR, past: 2 * HOUR };
    let writer = Writer::new(backend);
    let lines: String = [-3, -2, 1, 2].map(|hours| format!("m v=1 {}\n", NOW + hours * HOUR)).concat();
    check_error(
        &writer,
        &lines,
        400,
        "partial write: dropped 0 points outside retention policy of duration 0s and 2 points outside write \
         window (-2h0m0s to 1h0m0s) - oldest point m at 2015-08-19T13:00:00Z dropped because it violates a \
         Write Window Lower Bound at 2015-08-19T14:00:00Z, newest point m at 2015-08-19T18:00:00Z dropped \
         because it violates a Write Window Upper Bound at 2015-08-19T17:00:00Z dropped=2",
    );
    assert_eq!(rows(&writer), [("m".to_owned(), NOW - 2 * HOUR), ("m".to_owned(), NOW + HOUR)]);
    assert_eq!(writer.backend().groups_created.get(), 2);
}

#[test]
fn observers_see_a_write_that_runs_during_a_rename() {
    let writer = Writer::new(fake_backend(0));
    let receiver = subscribe(&writer);
    writer.late_tracker.replace_watches(vec![late_points::tests::watch(100)]);
    writer.backend().renames_before_next_group.set(true);
    // The second write goes to the database that has reused the name.
    for expected in [1, 0] {
        write(&writer, "m v=1 5").expect("write failed");
        let late = writer.late_tracker.replace_watches(vec![late_points::tests::watch(100)]);
        assert_eq!((receiver.drain().count(), late.len()), (expected, expected));
    }
}

#[test]
fn lines_that_outgrow_a_step_are_written_once() {
    let fields: Vec<_> = (0..40_000).map(|at| format!("f{at}=1")).collect();
    let narrow: String = (0..10_000).map(|at| format!("m{at} f=1\n")).collect();
    let wide = |hours: i64| format!("wide {} {}\n", fields.join(","), NOW + hours * HOUR);
    let body = [wide(0), narrow, wide(1), wide(2)].concat();
    let unlimited = Writer::new(fake_backend(0));
    let expected = write(&unlimited, &body);
    let [buffered, streamed] =
        [(); 2].map(|()| Writer::with_memory(fake_backend(0), Pool::new("write bodies", 16 << 20)));
    assert_eq!(write(&buffered, &body), expected);
    let mut stream = streamed.stream_to_db().expect("failed to start a streaming write");
    body.as_bytes().chunks(100_000).for_each(|chunk| block_on(stream.push(chunk)));
    assert_eq!(block_on(stream.finish()), expected);
    assert!(rows(&buffered) == rows(&unlimited) && rows(&streamed) == rows(&unlimited));
}

#[test]
fn waiting_writes_share_one_set_of_buffers_and_keep_their_own_results() {
    let (writer, request) = (Writer::new(fake_backend(0)), request(""));
    writer.backend().conflicting_fields.borrow_mut().push(b"bad".to_vec());
    let bodies = ["m v=1", "m bad=1", "m", "m v=1\nn v=1"];
    let expected = bodies.map(|body| write(&writer, body));
    let idle_bytes = writer.buffers.memory.used();
    let mut waiting = bodies.map(|body| Box::pin(writer.write_lines(&request, body.as_bytes())));
    for write in &mut waiting {
        assert!(block_on(futures_lite::future::poll_once(write)).is_none());
    }
    assert!(writer.buffers.memory.used() > idle_bytes, "the batches are not charged");
    assert!(writer.buffers.take().scratch.allocated_bytes() > 0, "the buffers were not returned");
    assert_eq!(waiting.map(block_on), expected);
    assert_eq!(writer.buffers.memory.used(), 0, "there was a second set of buffers");
}
