//! Reuses the tag pages (the inverted tag index) of a compaction input.
//!
//! A series' *position* is its index in the file, in key order. If the output has the same series at the same
//! positions as the input, the input's tag pages are copied unchanged. At the first series that differs, the
//! posting lists of the earlier series are loaded from those pages, and the rest of the index is built
//! normally.
//!
//! Most compactions merge files with the same series. With many small series, building the postings would be
//! a quarter of the work.

use std::rc::Rc;

use super::index::PAGE_BYTES;
use super::reader::TsmReader;
use super::schema::Schema;
use super::tags::TagBuilder;
use crate::disk::Disk;
use crate::error::Result;
use crate::task::YieldBudget;

/// The tag pages of an input that contains every series written so far, at the same positions.
pub(super) struct ReusableTagPages<D: Disk> {
    reader: TsmReader<D>,
    pub schema: Rc<Schema>,
}

/// Approximate cost in nanoseconds of adding one series to a posting list.
const POSTING_COST_NS: u64 = 40;

impl<D: Disk> ReusableTagPages<D> {
    pub(crate) async fn new(reader: &TsmReader<D>) -> Result<Self> {
        Ok(Self { schema: reader.schema().await?, reader: reader.clone() })
    }

    /// Returns the number of series in the input file.
    pub(crate) fn series_count(&self) -> u32 {
        self.reader.meta().series
    }

    /// Reads and verifies as many tag pages as fit in one read, starting at index `at`. Bypasses the block
    /// cache.
    pub(crate) async fn read_pages(&self, at: usize) -> Result<Vec<Vec<u8>>> {
        self.reader.read_tag_pages(&self.schema, at).await
    }

    /// Adds the postings of the series at positions below `end` to `tags`.
    pub(crate) async fn load_postings(
        &self,
        end: u32,
        tags: &mut TagBuilder,
        yield_budget: &YieldBudget,
    ) -> Result<()> {
        if end == 0 {
            return Ok(());
        }
        let mut at = 0;
        while at < self.schema.tag_pages.len() {
            for page in self.read_pages(at).await? {
                let added = self.reader.visit_postings(&self.schema, at, page, |key, positions| {
                    let count = positions.partition_point(|position| *position < end);
                    for &position in &positions[..count] {
                        tags.add(key.measurement, key.tag_key, key.value, position);
                    }
                    count as u64
                })?;
                yield_budget.consume(POSTING_COST_NS * added + PAGE_BYTES as u64).await;
                at += 1;
            }
        }
        Ok(())
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use futures_lite::future::block_on;
    use proptest::prelude::*;
    use tidemark_model::{FieldType, SeriesKey, series_key};

    use super::*;
    use crate::codec::Encodings;
    use crate::data::{Column, ColumnData, Version};
    use crate::disk::sim::SimDisk;
    use crate::error::Error;
    use crate::tsm::{BlockCache, TsmWriter};

    /// Builds a series key. Some series of the second measurement have no region tag.
    fn key((measurement, host, region): (u8, u16, u8)) -> Vec<u8> {
        let (host, region_name) = (format!("h, {host}"), format!("eu-{region}"));
        let mut tags = vec![(b"host".as_slice(), host.as_bytes()), (b"region", region_name.as_bytes())];
        tags.truncate(if measurement == 1 && region % 2 == 0 { 1 } else { 2 });
        SeriesKey::build(&[b'm', b'0' + measurement], &tags).0
    }

    /// Writes one row per series. `tag_source` is an optional file, with its keys, whose tag pages may be
    /// reused.
    async fn write(
        disk: &SimDisk,
        path: &str,
        keys: &BTreeSet<Vec<u8>>,
        tag_source: Option<(&TsmReader<SimDisk>, &BTreeSet<Vec<u8>>)>,
    ) -> Result<TsmReader<SimDisk>> {
        let mut writer = TsmWriter::create(disk, path, Encodings::HOT).await?;
        if let Some((reader, _)) = tag_source {
            writer = writer.reuse_tags_from(reader).await?;
        }
        let source_keys: BTreeMap<&Vec<u8>, u32> =
            tag_source.iter().flat_map(|(_, source_keys)| source_keys.iter().zip(0..)).collect();
        for key in keys {
            writer.begin_series_at(key, source_keys.get(key).copied())?;
            let field = writer.intern_field(b"value", FieldType::Integer);
            let column = Column { data: ColumnData::Integer(vec![7]), present: None };
            writer.write_rows(&[5], &[(field, &column)]).await?;
        }
        writer.finish(Version::new(1, 1), Version::new(1, 1)).await?;
        TsmReader::open(disk, path, BlockCache::new(1 << 20)).await
    }

    type Postings = BTreeMap<(Vec<u8>, Option<Vec<u8>>, Vec<u8>), Vec<u32>>;

    /// Reads the posting list of every measurement and tag value, keyed by name.
    async fn read_postings(reader: &TsmReader<SimDisk>) -> Result<Postings> {
        let schema = reader.schema().await?;
        let (mut postings, mut at) = (Postings::new(), 0);
        while at < schema.tag_pages.len() {
            for page in reader.read_tag_pages(&schema, at).await? {
                reader.visit_postings(&schema, at, page, |key, positions| {
                    let entry = &schema.measurements[key.measurement as usize];
                    let tag_key = key.tag_key.map(|at| entry.tag_keys[usize::from(at)].clone());
                    postings.insert((entry.name.clone(), tag_key, key.value.to_vec()), positions.clone());
                    0
                })?;
                at += 1;
            }
        }
        Ok(postings)
    }

    fn expected_postings(keys: &BTreeSet<Vec<u8>>) -> Postings {
        let mut expected = Postings::new();
        for (position, key) in (0..).zip(keys) {
            let measurement = series_key::measurement(key).into_owned();
            expected.entry((measurement.clone(), None, Vec::new())).or_default().push(position);
            for (name, value) in series_key::tags(key) {
                let key = (measurement.clone(), Some(name.into_owned()), value.into_owned());
                expected.entry(key).or_default().push(position);
            }
        }
        expected
    }

    async fn disk() -> SimDisk {
        let disk = SimDisk::new(3);
        disk.create_dir_all("data").await.expect("failed to create the data directory");
        disk
    }

    proptest! {
        /// The output may have the same series as the input, or additional series at any position.
        #[test]
        fn postings_match_the_written_series(
            source_keys in prop::collection::btree_set((0u8..3, 0u16..400, 0u8..5), 1..120),
            extra_keys in prop::collection::btree_set((0u8..4, 0u16..400, 0u8..6), 0..3),
        ) {
            let source_keys: BTreeSet<Vec<u8>> = source_keys.into_iter().map(key).collect();
            let all_keys: BTreeSet<Vec<u8>> =
                extra_keys.into_iter().map(key).chain(source_keys.clone()).collect();
            block_on(async {
                let disk = disk().await;
                let reader = write(&disk, "data/1.tsm", &source_keys, None).await;
                let reader = reader.expect("failed to write the input");
                let source = Some((&reader, &source_keys));
                let merged = write(&disk, "data/2.tsm", &all_keys, source).await;
                let merged = merged.expect("failed to write the output");
                merged.verify().await.expect("file failed verification");
                let postings = read_postings(&merged).await.expect("failed to read the postings");
                assert_eq!(postings, expected_postings(&all_keys));
            });
        }
    }

    #[test]
    fn tag_pages_are_copied_when_series_are_identical() {
        let keys: BTreeSet<Vec<u8>> = (0..40_000).map(|at| key((0, at, (at % 5) as u8))).collect();
        block_on(async {
            let disk = disk().await;
            let reader = write(&disk, "data/1.tsm", &keys, None).await.expect("failed to write the file");
            let schema = reader.schema().await.expect("failed to read the file");
            assert!(schema.tag_pages.len() > 10, "{} pages", schema.tag_pages.len());
            let copy = write(&disk, "data/2.tsm", &keys, Some((&reader, &keys)))
                .await
                .expect("failed to write the file");
            copy.verify().await.expect("file failed verification");
            let copied = copy.schema().await.expect("failed to read the file");
            let page_summaries = |schema: &Schema| -> Vec<(Vec<u8>, u32, u32)> {
                schema.tag_pages.iter().map(|page| (page.first_key.clone(), page.length, page.crc)).collect()
            };
            assert!(page_summaries(&schema) == page_summaries(&copied));
            assert_eq!(
                read_postings(&copy).await.expect("failed to read the file"),
                expected_postings(&keys)
            );
        });
    }

    #[test]
    fn corrupt_tag_page_is_reported_and_not_copied() {
        let keys: BTreeSet<Vec<u8>> = (0..100).map(|at| key((0, at, 1))).collect();
        let extended_keys: BTreeSet<Vec<u8>> = keys.iter().cloned().chain([key((2, 1, 1))]).collect();
        block_on(async {
            let disk = disk().await;
            let reader = write(&disk, "data/1.tsm", &keys, None).await.expect("failed to write the file");
            let page = reader.schema().await.expect("failed to read the file").tag_pages[0].offset;
            disk.flip_bits("data/1.tsm", page as usize + 9, 4);
            for output_keys in [&keys, &extended_keys] {
                match write(&disk, "data/2.tsm", output_keys, Some((&reader, &keys))).await.err() {
                    Some(Error::Corrupted { file, offset, .. }) => {
                        assert_eq!((file.as_str(), offset), ("data/1.tsm", page));
                    }
                    other => panic!("expected a corruption error, got {other:?}"),
                }
            }
        });
    }
}
