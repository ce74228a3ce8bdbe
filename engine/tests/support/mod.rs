//! Helpers for running a store on the simulated disk and reading all of its data.

pub mod scan;
pub mod workload;

use std::collections::BTreeMap;

use futures_lite::future::{block_on, or};
use tidemark_engine::cache::ReadSelection;
use tidemark_engine::data::{Batch, BatchBuilder, Field, Rows, ShardGroupId, ShardId, ShardRef, Version};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::shard::ShardReadView;
use tidemark_engine::store::{ShardWrite, Step, Store, StoreOptions, WriteOutcome};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_engine::tsm::ColumnSelection;
use tidemark_engine::{Error, Result};
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, Value};

pub const SECOND: u64 = 1_000_000_000;

/// Series key → time → field → value.
pub type Model = BTreeMap<Vec<u8>, BTreeMap<i64, BTreeMap<Vec<u8>, Value>>>;

/// A test point with measurement `m<measurement>` and tag `t=v<tag>`. Each field is a field number and a
/// value seed.
#[derive(Debug, Clone, PartialEq)]
pub struct Point {
    pub measurement: u8,
    pub tag: u8,
    pub time: i64,
    pub fields: Vec<(u8, u8)>,
}

/// Maps a point to one of four shards. The timestamp selects the shard group, and the tag selects the shard.
pub fn shard_of(point: &Point) -> ShardRef {
    let group = if point.time < 1000 { 1 } else { 2 };
    ShardRef { group: ShardGroupId(group), shard: ShardId(group * 10 + u64::from(point.tag) % 2) }
}

pub fn shards() -> Vec<ShardRef> {
    [(1, 10), (1, 11), (2, 20), (2, 21)]
        .map(|(group, shard)| ShardRef { group: ShardGroupId(group), shard: ShardId(shard) })
        .to_vec()
}

pub fn key(measurement: u8, tag: u8) -> Vec<u8> {
    SeriesKey::build(format!("m{measurement}").as_bytes(), &[(b"t", format!("v{tag}").as_bytes())]).0
}

/// Returns a value derived from `seed`. `kind` is a field number, and `kind % 5` selects the type.
pub fn value(kind: u8, seed: u8) -> Value {
    match kind % 5 {
        0 => Value::Float(f64::from(seed) / 4.0),
        1 => Value::Integer(i64::from(seed) - 100),
        2 => Value::String(vec![b'a' + seed % 26; seed as usize % 40]),
        3 => Value::Boolean(seed.is_multiple_of(2)),
        _ => Value::Unsigned(u64::from(seed) << 50),
    }
}

/// The first field number that [`field_with_type`] returns.
const TYPED_FIELD_BASE: u8 = 100;

/// Returns a field number that combines the name of field `field` with the type of field `type_of`, for
/// testing type conflicts. Both arguments must be less than 5.
pub fn field_with_type(field: u8, type_of: u8) -> u8 {
    TYPED_FIELD_BASE + 5 * field + type_of
}

pub fn field_name(kind: u8) -> Vec<u8> {
    vec![b'f', b'0' + kind.checked_sub(TYPED_FIELD_BASE).map_or(kind, |retyped| retyped / 5)]
}

pub fn field_type(kind: u8) -> FieldType {
    value(kind, 0).field_type()
}

pub fn batch(points: &[&Point], version: u64) -> Batch {
    versioned_batch(points, Version::new(version, 1))
}

pub fn versioned_batch(points: &[&Point], version: Version) -> Batch {
    let mut builder = BatchBuilder::new();
    for point in points {
        let key = SeriesKey(key(point.measurement, point.tag));
        let series = builder.add_series(key.hash(), &key.0);
        let names: Vec<Vec<u8>> = point.fields.iter().map(|(kind, _)| field_name(*kind)).collect();
        let layout = builder.add_layout(
            format!("m{}", point.measurement).as_bytes(),
            point
                .fields
                .iter()
                .zip(&names)
                .map(|((kind, seed), name)| (value(*kind, *seed).field_type(), name.as_slice())),
        );
        let mut values = Vec::new();
        for (kind, seed) in &point.fields {
            put_value(&mut values, &value(*kind, *seed));
        }
        builder.add_row(series, layout, point.time, &values);
    }
    let mut batch = builder.finish(version.timestamp, version.issuer);
    // About half of all versions get a compressed batch, but not that of one second.
    if version.timestamp.count_ones().is_multiple_of(2) {
        batch.compress();
    }
    batch
}

pub fn shard_writes(points: &[Point], version: u64) -> Vec<ShardWrite> {
    let mut by_shard: BTreeMap<ShardId, (ShardRef, Vec<&Point>)> = BTreeMap::new();
    for point in points {
        let shard = shard_of(point);
        by_shard.entry(shard.shard).or_insert_with(|| (shard, Vec::new())).1.push(point);
    }
    by_shard
        .into_values()
        .map(|(shard, points)| ShardWrite {
            shard: shard.shard,
            group: shard.group,
            batch: batch(&points, version),
        })
        .collect()
}

pub fn apply_to_model(model: &mut Model, points: &[Point]) {
    for point in points {
        let row = model.entry(key(point.measurement, point.tag)).or_default().entry(point.time).or_default();
        row.extend(point.fields.iter().map(|(kind, seed)| (field_name(*kind), value(*kind, *seed))));
    }
}

/// Returns options with small limits, so that little data triggers snapshots and compactions. The store
/// writes to the WAL `wal_id` and replays the WALs in `wal_ids` at startup.
pub fn options(wal_id: u64, wal_ids: &[u64]) -> StoreOptions {
    StoreOptions {
        wal_ids_replayed: wal_ids.to_vec(),
        shards: shards(),
        cache_snapshot_bytes: 64 << 10,
        cache_cold_ns: 5 * SECOND,
        full_cold_ns: 10 * SECOND,
        ..StoreOptions::new(wal_id, 64 << 20)
    }
}

pub async fn open(disk: &SimDisk, options: StoreOptions) -> Result<Store<SimDisk>> {
    let (store, foreign) = Store::open(disk.clone(), options).await?;
    assert!(foreign.is_empty());
    Ok(store)
}

/// Blocks on `work` while running the store's commit loop.
pub fn run<T>(store: &Store<SimDisk>, work: impl Future<Output = T>) -> T {
    block_on(with_commit_loop(store, work))
}

pub async fn with_commit_loop<T>(store: &Store<SimDisk>, work: impl Future<Output = T>) -> T {
    let committing = async {
        store.commit_loop().await;
        std::future::pending().await
    };
    or(work, committing).await
}

/// Registers the field types of `points` and writes them.
pub async fn write(
    store: &Store<SimDisk>,
    points: &[Point],
    version: u64,
    now_ns: u64,
) -> Result<Vec<WriteOutcome>> {
    let writes = shard_writes(points, version);
    register_types(store, &writes).await?;
    store.write(writes, now_ns).await
}

/// Registers all field types used by `writes`.
pub async fn register_types(store: &Store<SimDisk>, writes: &[ShardWrite]) -> Result<()> {
    for write in writes {
        for unknown in store.unknown_fields(write.group, &write.batch) {
            let definitions = store.register_fields(write.group, unknown).await?;
            store.cache_field_types(write.group, &definitions);
        }
    }
    Ok(())
}

/// Runs background steps until the store is idle at `now_ns`.
pub async fn run_until_idle(store: &Store<SimDisk>, now_ns: u64) -> Result<()> {
    for _ in 0..10_000 {
        match store.background_step(now_ns, 64 << 10).await {
            Ok(Step::More) => {}
            Ok(Step::IdleUntil(until)) => {
                assert!(until > now_ns);
                return Ok(());
            }
            Err(error) => return Err(error),
        }
    }
    Err(Error::Invalid("background work did not finish".to_owned()))
}

/// Runs background work from `now` until `end`, advancing time whenever the store is idle.
pub async fn run_background_until(store: &Store<SimDisk>, mut now: u64, end: u64) {
    while now < end {
        match store.background_step(now, 64 << 10).await.expect("background step failed") {
            // Yield to the commit loop, which runs WAL maintenance.
            Step::More => futures_lite::future::yield_now().await,
            Step::IdleUntil(until) => now = until,
        }
    }
}

/// Reads all data in `views`.
pub async fn read_views(views: &[ShardReadView<SimDisk>]) -> Result<Model> {
    let mut model = Model::new();
    for view in views {
        let mut rows_by_series: BTreeMap<Vec<u8>, Rows> = BTreeMap::new();
        for file in view.files.iter() {
            let reader = file.reader().await?;
            let schema = reader.schema().await?;
            let mut cursor = reader.cursor(b"");
            while let Some(series) = cursor.next().await? {
                let masks = view.masks(file, &series.key);
                for block in &series.blocks {
                    let read = reader.read_block(block, ColumnSelection::All).await?;
                    let mut rows = Rows { times: read.times, ..Rows::default() };
                    for (field, column) in read.columns {
                        let field = schema.field(field).expect("field is not in the schema");
                        rows.fields.push(Field { name: field.name.clone(), field_type: field.field_type });
                        rows.columns.push(column);
                    }
                    masks.iter().for_each(|mask| mask.apply(&mut rows));
                    rows_by_series.entry(series.key.clone()).or_default().append(&rows);
                }
            }
        }
        for &position in view.cache.sorted_series(&YieldBudget::new()).await.iter() {
            if let Some(rows) = view.cache.read(position, ReadSelection::ALL, &YieldBudget::new()).await {
                let key = view.cache.with_key(position, <[u8]>::to_vec);
                rows_by_series.entry(key).or_default().append(&rows);
            }
        }
        for (key, mut rows) in rows_by_series {
            rows.sort_and_deduplicate();
            for (at, &time) in rows.times.iter().enumerate() {
                for (field, column) in rows.fields.iter().zip(&rows.columns) {
                    if let Some(value) = column.get(at) {
                        let series = model.entry(key.clone()).or_default();
                        let other = series.entry(time).or_default().insert(field.name.clone(), value);
                        assert_eq!(other, None, "{field:?} has a second value at {time}");
                    }
                }
            }
        }
    }
    Ok(model)
}

pub async fn read_all(store: &Store<SimDisk>) -> Result<Model> {
    read_views(&store.read_views(&shards()).await?).await
}

/// Removes empty rows and series.
pub fn normalized(mut model: Model) -> Model {
    for series in model.values_mut() {
        series.retain(|_, row| !row.is_empty());
    }
    model.retain(|_, series| !series.is_empty());
    model
}
