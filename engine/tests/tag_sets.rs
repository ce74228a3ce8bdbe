//! Scans of tag sets whose series do not fit in the memory budget.

use futures_lite::future::block_on;
use tidemark_engine::Result;
use tidemark_engine::codec::Encodings;
use tidemark_engine::data::{Column, ColumnData, Version};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{ScanChunk, ScanColumn, ScanOutput, ScanRequest};
use tidemark_engine::scan::source::{FileSource, ShardSources};
use tidemark_engine::tsm::{BlockCache, TsmReader, TsmWriter};
use tidemark_model::{FieldType, TimeRange, series_key};

const HOSTS: usize = 4_000;
const PREFIXES: [&str; 3] = ["m,_name=a", "m,_name=m", "m"];

async fn write_shard(disk: &SimDisk) -> Result<ShardSources<SimDisk>> {
    disk.create_dir_all("data").await?;
    let mut writer = TsmWriter::create(disk, "data/1.tsm", Encodings::HOT).await?;
    let column = Column { data: ColumnData::Integer(vec![1]), present: None };
    for prefix in PREFIXES {
        for host in 0..HOSTS {
            writer.begin_series(format!("{prefix},host={host:04}").as_bytes())?;
            let field = writer.intern_field(b"v", FieldType::Integer);
            writer.write_rows(&[1], &[(field, &column)]).await?;
        }
    }
    writer.finish(Version::new(1, 1), Version::new(1, 1)).await?;
    let reader = TsmReader::open(disk, "data/1.tsm", BlockCache::new(16 << 20)).await?;
    Ok(ShardSources::from_files(vec![FileSource { reader, tombstones: None, pinned: None }]))
}

#[test]
fn stored_name_tag_separates_large_tag_sets() -> Result<()> {
    let shard = block_on(write_shard(&SimDisk::new(1)))?;
    let request = ScanRequest {
        shards: Vec::new(),
        measurement: b"m".to_vec(),
        time: TimeRange::ALL,
        series: None,
        rows: None,
        columns: vec![ScanColumn::Field { name: b"v".to_vec(), as_type: FieldType::Integer, cast: false }],
        dimensions: vec![b"_name".to_vec()],
        descending: false,
        output: ScanOutput::Rows { limit: 0, lookahead: false },
        budget_bytes: 512 << 10,
        series_max: 0,
        derivations: Vec::new(),
    };
    let mut scan = block_on(Scan::from_sources(vec![shard], request, None))?;
    let mut rows = 0;
    while let Some(chunk) = block_on(scan.next())? {
        for chunk in chunk.split() {
            let ScanChunk::Rows { groups, times, series_keys, .. } = chunk else { continue };
            for key in series_keys.iter() {
                assert_eq!(series_key::tag_value(key, b"_name").unwrap_or_default(), groups.values(0).get(0));
            }
            rows += times.len();
        }
    }
    assert_eq!(rows, PREFIXES.len() * HOSTS);
    Ok(())
}
