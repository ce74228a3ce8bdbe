//! Counts the disk reads of scans.

use std::rc::Rc;

use futures_lite::future::block_on;
use tidemark_model::{FieldType, TimeRange};

use super::{TsmFile, TsmReader};
use crate::codec::Encodings;
use crate::data::{Column, ColumnData, TagFilter, Version};
use crate::disk::Disk;
use crate::disk::sim::SimDisk;
use crate::error::{Error, Result};
use crate::scan::Scan;
use crate::scan::request::{PartialCall, PartialKind, ScanColumn, ScanOutput, ScanRequest};
use crate::scan::source::{FileSource, ShardSources};
use crate::tsm::{BlockCache, TsmWriter};

struct Shard {
    disk: SimDisk,
    paths: Vec<String>,
    files: Vec<Rc<TsmFile<SimDisk>>>,
}

impl Shard {
    /// Writes files that divide the hosts among them. A row has ten fields of `bits` random bits.
    fn write(files: u64, hosts: u64, rows: i64, bits: u32) -> Result<Self> {
        let mut state = 1u64;
        let mut random = |bits: u32| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> (64 - bits)) as i64
        };
        let key = |host| format!("m,d={},h={host},r={},s={}", host % 48, host % 48 / 6, random(7));
        let mut keys = Vec::from_iter((0..hosts).map(key));
        keys.sort();
        let (disk, times) = (SimDisk::new(1), Vec::from_iter(0..rows));
        let paths = Vec::from_iter((0..files).map(|file| format!("data/{file}.tsm")));
        block_on(disk.create_dir_all("data"))?;
        for (file, path) in paths.iter().enumerate() {
            let mut writer = block_on(TsmWriter::create(&disk, path, Encodings::HOT))?;
            for key in keys.iter().skip(file).step_by(paths.len()) {
                writer.begin_series(key.as_bytes())?;
                let columns = b"0123456789".map(|name| {
                    let data = ColumnData::Integer(times.iter().map(|_| random(bits)).collect());
                    (writer.intern_field(&[name], FieldType::Integer), Column { data, present: None })
                });
                block_on(writer.write_rows(&times, &columns.each_ref().map(|(id, column)| (*id, column))))?;
            }
            block_on(writer.finish(Version::new(1, 1), Version::new(1, 1)))?;
        }
        Ok(Self { disk, paths, files: Vec::new() })
    }

    /// Opens the files with an empty cache.
    fn open(&mut self, cache_bytes: usize) -> Result<&Self> {
        let cache = BlockCache::new(cache_bytes);
        let open = |path: &String| Ok(block_on(TsmReader::open(&self.disk, path, cache.clone()))?.inner);
        self.files = self.paths.iter().map(open).collect::<Result<_>>()?;
        Ok(self)
    }

    /// Returns the number of reads of a scan, and their size as a percentage of the files.
    fn cost(&self, request: &ScanRequest) -> Result<(u64, u64)> {
        let cache = &self.files[0].cache;
        let before = cache.open_files().reads_and_bytes();
        let readers = self.files.iter().map(|file| file.cached_reader().expect("the top level was evicted"));
        let files = readers.map(|reader| FileSource { reader, tombstones: None, pinned: None }).collect();
        let mut scan =
            block_on(Scan::from_sources(vec![ShardSources::from_files(files)], request.clone(), None))?;
        while block_on(scan.next())?.is_some() {}
        let after = cache.open_files().reads_and_bytes();
        let bytes: u64 = self.files.iter().map(|file| file.meta().bytes).sum();
        Ok((after.0 - before.0, 100 * (after.1 - before.1) / bytes))
    }

    #[track_caller]
    fn check(&self, request: &ScanRequest, reads_max: u64, percent_max: u64) {
        let (reads, percent) = self.cost(request).expect("the scan failed");
        assert!(reads <= reads_max && percent <= percent_max, "{reads} reads of {percent}% of the files");
    }
}

/// Sums one field over a part of each series' first block, so that the statistics do not help.
fn sum_by(tags: &str) -> ScanRequest {
    ScanRequest {
        shards: Vec::new(),
        measurement: b"m".to_vec(),
        time: TimeRange::new(1, 9),
        series: None,
        rows: None,
        columns: vec![ScanColumn::Field { name: b"0".to_vec(), as_type: FieldType::Integer, cast: false }],
        dimensions: tags.bytes().map(|tag| vec![tag]).collect(),
        descending: false,
        output: ScanOutput::Partials {
            window: None,
            calls: vec![PartialCall { column: 0, kind: PartialKind::Sum }],
        },
        budget_bytes: 32 << 20,
        series_max: 0,
        derivations: Vec::new(),
    }
}

fn one_host() -> ScanRequest {
    ScanRequest { series: Some(TagFilter::Equal { name: b"h".to_vec(), value: b"7".to_vec() }), ..sum_by("") }
}

#[test]
fn short_series_are_read_by_the_segment() -> Result<()> {
    for files in [1, 3] {
        let mut shard = Shard::write(files, 4_000, 12, 24)?;
        shard.open(16 << 20)?.check(&one_host(), 2 + 2 * files, 10);
        for (tags, reads_max, percent_max) in
            [("", 60, 120), ("h", 160, 150), ("r", 160, 150), ("s", 160, 150)]
        {
            shard.open(16 << 20)?.check(&sum_by(tags), reads_max, percent_max);
            shard.check(&sum_by(tags), 0, 0);
        }
        shard.open(16 << 20)?.check(&ScanRequest { descending: true, ..sum_by("dh") }, 100, 120);
    }
    Ok(())
}

#[test]
fn scan_larger_than_the_cache_reads_once_and_spares_other_queries() -> Result<()> {
    let mut shard = Shard::write(1, 2_000, 30, 48)?;
    shard.open(3 << 20)?.cost(&one_host())?;
    for percent_max in [120, 70, 70] {
        shard.check(&sum_by(""), 60, percent_max);
        shard.check(&one_host(), 0, 0);
    }
    Ok(())
}

#[test]
fn long_series_are_read_only_where_needed() -> Result<()> {
    // The blocks of the second file are read by column.
    for (rows, bits) in [(6_000, 8), (2_000, 40)] {
        let mut shard = Shard::write(1, 16, rows, bits)?;
        shard.open(16 << 20)?.check(&one_host(), 5, 6);
        shard.open(16 << 20)?.check(&sum_by(""), 20, 30);
    }
    Ok(())
}

#[test]
fn distant_blocks_of_consecutive_series_are_read_together() -> Result<()> {
    let mut shard = Shard::write(1, 24, 2_000, 8)?;
    shard.open(16 << 20)?.cost(&sum_by(""))?;
    let (_, waits) = shard.files[0].cache.hits_and_misses();
    assert!(waits <= 9, "the scan waited for the disk {waits} times");
    Ok(())
}

#[test]
fn faults_in_data_that_is_only_read_ahead_fail_no_query() -> Result<()> {
    let mut shard = Shard::write(1, 1_500, 12, 24)?;
    let (reads, _) = shard.open(16 << 20)?.cost(&sum_by(""))?;
    shard.open(16 << 20)?.disk.fail_read(reads - 1);
    shard.cost(&sum_by(""))?;
    assert!(shard.disk.has_failed());

    let reader = shard.files[0].cached_reader().expect("the top level was evicted");
    let series = block_on(reader.series_at(1_000, TimeRange::ALL))?.expect("the series is missing");
    let chunk = reader.chunks(&series.blocks[0])?.0[0].columns[1].chunk;
    shard.disk.flip_bits(reader.path(), series.blocks[0].data_at as usize + chunk.at + 9, 1);
    shard.open(16 << 20)?.cost(&sum_by(""))?;
    let columns = vec![ScanColumn::Field { name: b"1".to_vec(), as_type: FieldType::Integer, cast: false }];
    assert!(matches!(shard.cost(&ScanRequest { columns, ..sum_by("") }), Err(Error::Corrupted { .. })));
    Ok(())
}
