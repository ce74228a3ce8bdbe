//! Reads what a node's disk durably holds, without the node's help and without disturbing it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::Result;
use tidemark_engine::data::{Batch, NodeId, ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::journal::{JournalOptions, Replay};
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{ScanChunk, ScanColumn, ScanOutput, ScanRequest};
use tidemark_engine::store::{Placement, Store, StoreOptions};
use tidemark_engine::wal::{Entry, decode_entries};
use tidemark_meta::ClusterMeta;
use tidemark_meta::store::offline;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, TimeRange, Value, series_key};

use super::history::{Key, MEASUREMENTS, OperationId, Values, Written};

/// A WAL that no node uses. The store then replays all of the node's WALs before it opens.
const UNUSED_WAL: u64 = 999;

/// The durable contents of a disk.
#[derive(Default)]
pub struct Contents {
    pub values: Values,
    /// The shards that have at least one row.
    pub nonempty: BTreeSet<ShardId>,
    /// The shards that could not be read. `values` may have some of their rows.
    pub unreadable: BTreeSet<ShardId>,
    /// The hinted rows, as key, encoded value and target. Some may already have been delivered.
    hints: Vec<(Key, Vec<u8>, NodeId)>,
    /// Whether replaying the WALs found a corrupt record.
    pub has_corrupt_wal: bool,
}

impl Contents {
    /// Opens a copy of `disk` as a restart after a power loss would, and reads `shards` and all hints.
    pub fn read(disk: &SimDisk, shards: &[ShardRef]) -> Self {
        let (disk, mut contents) = (disk.durable_copy(), Self::default());
        block_on(contents.read_hints(&disk)).expect("failed to read the hints");
        if block_on(contents.read_store(&disk, shards)).is_err() {
            contents.unreadable.extend(shards.iter().map(|shard| shard.shard));
        }
        contents
    }

    /// Returns the nodes for which this disk has a hint with the point.
    pub fn hint_targets(&self, written: Written<'_>) -> impl Iterator<Item = NodeId> {
        let (key, mut value) = (written.point.key, Vec::new());
        put_value(&mut value, &key.value(written.id));
        self.hints.iter().filter(move |hint| hint.0 == key && hint.1 == value).map(|hint| hint.2)
    }

    async fn read_store(&mut self, disk: &SimDisk, shards: &[ShardRef]) -> Result<()> {
        let mut wal_ids_replayed = numbered_entries(disk, "wal").await?;
        wal_ids_replayed.push(UNUSED_WAL);
        let live = shards.to_vec();
        let options = StoreOptions {
            wal_ids_replayed,
            shards: shards.to_vec(),
            placement: Rc::new(
                move |shard| if live.contains(&shard) { Placement::Here } else { Placement::Gone },
            ),
            wal_segment_bytes: 8 << 10,
            cluster_node: Some(0),
            ..StoreOptions::new(UNUSED_WAL, 64 << 20)
        };
        let (store, _) = Store::open(disk.clone(), options).await?;
        self.has_corrupt_wal = store.replays().iter().any(|wal| !wal.report.corruptions.is_empty());
        for shard in shards {
            for measurement in MEASUREMENTS {
                if self.scan(&store, *shard, measurement).await.is_err() {
                    self.unreadable.insert(shard.shard);
                }
            }
        }
        Ok(())
    }

    async fn scan(&mut self, store: &Store<SimDisk>, shard: ShardRef, measurement: &str) -> Result<()> {
        let column = |as_type| ScanColumn::Field { name: b"v".to_vec(), as_type, cast: false };
        let request = ScanRequest {
            shards: vec![shard],
            measurement: measurement.as_bytes().to_vec(),
            time: TimeRange::ALL,
            series: None,
            rows: None,
            columns: vec![column(FieldType::Integer), column(FieldType::String)],
            dimensions: vec![b"s".to_vec()],
            descending: false,
            output: ScanOutput::Rows { limit: 0, lookahead: false },
            budget_bytes: 1 << 20,
            series_max: 0,
            derivations: Vec::new(),
        };
        let mut scan = Scan::start(store.read_views(&[shard]).await?, request, None).await?;
        while let Some(chunk) = scan.next().await? {
            let ScanChunk::Rows { times, columns, series, series_keys, .. } = chunk else { continue };
            for (row, time) in times.iter().enumerate() {
                let key = parse_key(series_keys.get(series[row] as usize), *time);
                if let Some((key, value)) = key.zip(columns.iter().find_map(|column| column.get(row))) {
                    self.values.insert(key, operation_of(&value));
                    self.nonempty.insert(shard.shard);
                }
            }
        }
        Ok(())
    }

    async fn read_hints(&mut self, disk: &SimDisk) -> Result<()> {
        for target in numbered_entries(disk, "hints").await? {
            for queue in numbered_entries(disk, &format!("hints/{target}")).await? {
                let (dir, options) =
                    (format!("hints/{target}/{queue}"), JournalOptions::without_preallocation());
                let mut replay = Replay::open(disk.clone(), &dir, options).await?;
                while let Some(record) = replay.next().await? {
                    for entry in decode_entries(record.body).unwrap_or_default() {
                        if let Entry::Write { batch, .. } = entry {
                            self.add_hint(NodeId(target), batch);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn add_hint(&mut self, target: NodeId, batch: &[u8]) {
        let batch = Batch::from_bytes(batch.to_vec()).expect("a hint has a malformed batch");
        let series = batch.series().decode_all();
        for row in batch.rows() {
            let key = parse_key(series.get(row.series).1, row.timestamp);
            self.hints.extend(key.map(|key| (key, row.values.to_vec(), target)));
        }
    }
}

/// Returns the metadata that `disk` durably holds as committed.
pub fn read_metadata(disk: &SimDisk) -> Arc<ClusterMeta> {
    block_on(offline::read(disk.durable_copy(), "journal")).meta
}

/// Returns the ID of the write that stored `value`, or an ID that no write has.
pub fn operation_of(value: &Value) -> OperationId {
    let id = match value {
        Value::Integer(id) => OperationId::try_from(*id).ok(),
        Value::String(text) => String::from_utf8_lossy(text).parse().ok(),
        _ => None,
    };
    id.unwrap_or(OperationId::MAX)
}

fn parse_key(series: &[u8], time: i64) -> Option<Key> {
    Key::parse(&series_key::measurement(series), &series_key::tag_value(series, b"s")?, time)
}

async fn numbered_entries(disk: &SimDisk, dir: &str) -> Result<Vec<u64>> {
    Ok(disk.list(dir).await?.iter().filter_map(|entry| entry.name.parse().ok()).collect())
}
