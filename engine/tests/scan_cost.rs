//! Limits the fixed cost of a scan per series, counted in allocations because they do not vary between runs.

use futures_lite::future::block_on;
use tidemark_engine::codec::Encodings;
use tidemark_engine::data::{Column, ColumnData, Version};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{PartialCall, PartialKind, ScanColumn, ScanOutput, ScanRequest};
use tidemark_engine::scan::source::{FileSource, ShardSources};
use tidemark_engine::tsm::{BlockCache, TsmReader, TsmWriter};
use tidemark_engine::{Error, Result};
use tidemark_model::{FieldType, TimeRange};

use crate::allocator::ALLOCATIONS;

const SERIES: u64 = 400;
const FIELDS: &[u8; 10] = b"0123456789";

/// Writes a file with one block per series.
async fn write_shard(disk: &SimDisk) -> Result<ShardSources<SimDisk>> {
    disk.create_dir_all("data").await?;
    let mut writer = TsmWriter::create(disk, "data/1.tsm", Encodings::HOT).await?;
    let times: Vec<i64> = (0..180).collect();
    let data = ColumnData::Integer(times.iter().map(|time| time * time % 101).collect());
    let column = Column { data, present: None };
    for series in 0..SERIES {
        writer.begin_series(format!("m,a=x64,b=west,c=linux,h=host_{series:04}").as_bytes())?;
        let columns = FIELDS.map(|name| (writer.intern_field(&[name], FieldType::Integer), &column));
        writer.write_rows(&times, &columns).await?;
    }
    writer.finish(Version::new(1, 1), Version::new(1, 1)).await?;
    let reader = TsmReader::open(disk, "data/1.tsm", BlockCache::new(16 << 20)).await?;
    Ok(ShardSources::from_files(vec![FileSource { reader, tombstones: None, pinned: None }]))
}

async fn allocations_per_series(shard: &ShardSources<SimDisk>, request: &ScanRequest) -> Result<u64> {
    let mut scan = Scan::from_sources(vec![shard.clone()], request.clone(), None).await?;
    ALLOCATIONS.set(0);
    while scan.next().await?.is_some() {}
    Ok(ALLOCATIONS.get() / SERIES)
}

fn request(output: ScanOutput, fields: &[u8], tags: &str, start: i64) -> ScanRequest {
    let column =
        |name: &u8| ScanColumn::Field { name: vec![*name], as_type: FieldType::Integer, cast: false };
    ScanRequest {
        shards: Vec::new(),
        measurement: b"m".to_vec(),
        time: TimeRange::new(start, 1_000),
        series: None,
        rows: None,
        columns: fields.iter().map(column).collect(),
        dimensions: tags.bytes().map(|tag| vec![tag]).collect(),
        descending: true,
        output,
        budget_bytes: 16 << 20,
        series_max: 0,
        derivations: Vec::new(),
    }
}

#[test]
fn scans_verify_exactly_the_chunks_that_they_need() -> Result<()> {
    let disk = SimDisk::new(1);
    let shard = block_on(write_shard(&disk))?;
    let reader = &shard.files[0].reader;
    let block = &block_on(reader.cursor(b"").next())?.expect("the file has no series").blocks[0];
    let chunk = reader.chunks(block)?.0[0].columns[3].chunk;
    disk.flip_bits(reader.path(), block.data_at as usize + chunk.at + chunk.length / 2, 1);
    let scan = |fields: &[u8], limit| {
        let request = request(ScanOutput::Rows { limit, lookahead: false }, fields, "h", 0);
        block_on(allocations_per_series(&shard, &request))
    };
    // The last point comes from the statistics.
    scan(FIELDS, 1)?;
    // This caches the block and verifies the other chunks.
    scan(b"012456789", 2)?;
    assert!(matches!(scan(b"3", 2), Err(Error::Corrupted { .. })));
    Ok(())
}

#[test]
fn cached_series_need_no_allocations_of_their_own() -> Result<()> {
    use PartialKind::{Count, Last, Max, Sum};
    let partials = |kinds: &[PartialKind]| ScanOutput::Partials {
        window: None,
        calls: kinds.iter().map(|&kind| PartialCall { column: 0, kind }).collect(),
    };
    let shard = block_on(write_shard(&SimDisk::new(1)))?;
    for (name, output, fields, tags, start) in [
        ("mean", partials(&[Sum, Count]), 1, "", 0),
        ("mean of part of a block", partials(&[Sum, Count]), 1, "", 9),
        ("mean by host", partials(&[Sum, Count]), 1, "h", 0),
        ("max by host", partials(&[Max]), 1, "h", 0),
        ("last by a shared tag", partials(&[Last]), 1, "b", 0),
        ("last point", ScanOutput::Rows { limit: 1, lookahead: false }, 10, "abch", 0),
        ("rows by host", ScanOutput::Rows { limit: 0, lookahead: false }, 1, "h", 177),
        ("merged rows", ScanOutput::Rows { limit: 0, lookahead: false }, 1, "", 177),
    ] {
        let request = request(output, &FIELDS[..fields], tags, start);
        // The first scan fills the block cache.
        block_on(allocations_per_series(&shard, &request))?;
        let count = block_on(allocations_per_series(&shard, &request))?;
        assert_eq!(count, 0, "{name} takes {count} allocations per series");
    }
    Ok(())
}
