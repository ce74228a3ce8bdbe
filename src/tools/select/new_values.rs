//! Finds the values of a damaged shard that are newer than an older snapshot.
//!
//! A lost file may have overwritten a value of an intact one. If the older snapshot has the intact file too,
//! it has that value or a later one, so it decides. The order of whole files is not enough for this, because
//! a hint or a repair puts old rows into a new file.

use std::collections::HashMap;

use tidemark_engine::codec::{Encodings, Format};
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::compact::offline::RowReader;
use tidemark_engine::data::{Bitmap, Column, ColumnData, Rows, ShardRef, Version};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::tsm::{FileMeta, TsmWriter};
use tidemark_model::TimeRange;

use crate::repository::checkout::Checkout;
use crate::repository::legacy::shard_dir;
use crate::{Result, engine_error};

/// Writes a file at `path` with those values of the `new` files that also win among all `intact` files.
/// Returns `None` if there are none.
pub(super) async fn write_new_values(
    (checkout, shard): (&Checkout, ShardRef),
    intact: &Manifest,
    new: &Manifest,
    path: &str,
) -> Result<Option<FileMeta>> {
    let (dir, disk) = (checkout.path().join(shard_dir(shard)), BlockingDisk::new("/"));
    let open = async |manifest: &Manifest| {
        checkout.write_manifest(shard, manifest)?;
        RowReader::open(&disk, &dir.to_string_lossy(), None, TimeRange::ALL).await.map_err(engine_error)
    };
    let mut winners = Winners { reader: open(intact).await?, key: Vec::new(), rows: Rows::default() };
    let mut reader = open(new).await?;
    let encodings = Encodings::hot(Format::Extended);
    let mut writer = TsmWriter::create(&disk, path, encodings).await.map_err(engine_error)?;
    let mut written_key = Vec::new();
    while let Some((key, mut rows)) = reader.next().await.map_err(engine_error)? {
        winners.retain_in(key, &mut rows).await?;
        if rows.is_empty() {
            continue;
        }
        if written_key != key {
            key.clone_into(&mut written_key);
            writer.begin_series(key).map_err(engine_error)?;
        }
        let ids = rows.fields.iter().map(|field| writer.intern_field(&field.name, field.field_type));
        let columns = Vec::from_iter(ids.zip(&rows.columns));
        writer.write_rows(&rows.times, &columns).await.map_err(engine_error)?;
    }
    writer.finish(Version::default(), Version::default()).await.map_err(engine_error)
}

/// The merged rows of all intact files.
struct Winners {
    reader: RowReader<BlockingDisk>,
    key: Vec<u8>,
    rows: Rows,
}

impl Winners {
    /// Removes the values of a series that differ from the merged ones. Keys and times must ascend.
    async fn retain_in(&mut self, key: &[u8], rows: &mut Rows) -> Result<()> {
        let mut kept = vec![Bitmap::filled(rows.len(), false); rows.columns.len()];
        loop {
            if self.key == key {
                mark_equal_values(rows, &self.rows, &mut kept);
            }
            if (self.key.as_slice(), self.rows.times.last()) >= (key, rows.times.last()) {
                break;
            }
            let Some((key, rows)) = self.reader.next().await.map_err(engine_error)? else { break };
            key.clone_into(&mut self.key);
            self.rows = rows;
        }
        for (column, kept) in rows.columns.iter_mut().zip(kept) {
            column.present = Some(kept);
        }
        rows.drop_absent();
        Ok(())
    }
}

/// Sets the bits of the values of `rows` that `other` has too. There is one bitmap for each column.
fn mark_equal_values(rows: &Rows, other: &Rows, marks: &mut [Bitmap]) {
    let times = rows.times.iter().enumerate();
    let pairs = Vec::from_iter(times.filter_map(|(at, it)| Some((at, other.times.binary_search(it).ok()?))));
    let other_columns: HashMap<_, _> = other.fields.iter().zip(&other.columns).collect();
    for ((field, column), marks) in rows.fields.iter().zip(&rows.columns).zip(marks) {
        let Some(other) = other_columns.get(field) else { continue };
        for &(at, other_at) in &pairs {
            if column.is_present(at) && other.is_present(other_at) && is_equal(column, at, other, other_at) {
                marks.set(at, true);
            }
        }
    }
}

fn is_equal(column: &Column, at: usize, other: &Column, other_at: usize) -> bool {
    match (&column.data, &other.data) {
        // NaN must equal itself.
        (ColumnData::Float(left), ColumnData::Float(right)) => {
            left[at].to_bits() == right[other_at].to_bits()
        }
        (ColumnData::String(left), ColumnData::String(right)) => left.get(at) == right.get(other_at),
        _ => column.get(at) == other.get(other_at),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures_lite::future::block_on;
    use tidemark_engine::compact::file::file_name;
    use tidemark_engine::compact::manifest::FileEntry;
    use tidemark_engine::data::{ShardGroupId, ShardId};
    use tidemark_model::{FieldType, Value};

    use super::super::gaps::file_entry;
    use super::*;
    use crate::common::temp_dir::TempDir;

    const SHARD: ShardRef = ShardRef { group: ShardGroupId(1), shard: ShardId(1) };

    /// The values of the field `v`, as bits, by series and time.
    type Points = BTreeMap<(Vec<u8>, i64), u64>;

    struct Shard {
        checkout: Checkout,
        intact: Manifest,
        new: Manifest,
    }

    impl Shard {
        fn new() -> Self {
            let (checkout, empty) = (Checkout::new(TempDir::new().unwrap()), Manifest::default());
            checkout.write_manifest(SHARD, &empty).unwrap();
            Self { checkout, intact: empty.clone(), new: empty }
        }

        fn dir(&self) -> String {
            self.checkout.path().join(shard_dir(SHARD)).to_string_lossy().into_owned()
        }

        /// Adds a file whose rows all have one version.
        async fn add(&mut self, is_new: bool, version: u64, points: &Points) {
            let (id, disk) = (self.intact.files.len() as u64 + 1, BlockingDisk::new("/"));
            let path = format!("{}/{}", self.dir(), file_name(id));
            let mut writer = TsmWriter::create(&disk, &path, Encodings::hot(Format::Extended)).await.unwrap();
            let stamp = Value::String((u128::from(version) << 64).to_be_bytes().to_vec());
            for series in Vec::from_iter(points).chunk_by(|left, right| left.0.0 == right.0.0) {
                writer.begin_series(&series[0].0.0).unwrap();
                let [mut stamps, mut values] = [FieldType::String, FieldType::Float].map(Column::empty);
                for &(_, &bits) in series {
                    stamps.push(Some(&stamp));
                    values.push(Some(&Value::Float(f64::from_bits(bits))));
                }
                let columns = [
                    (writer.intern_field(b"\n", FieldType::String), &stamps),
                    (writer.intern_field(b"v", FieldType::Float), &values),
                ];
                writer.write_rows(&Vec::from_iter(series.iter().map(|it| it.0.1)), &columns).await.unwrap();
            }
            let version = Version::new(version, 0);
            let meta = writer.finish(version, version).await.unwrap().unwrap();
            let entry = FileEntry { versions: Some((version, version)), ..file_entry(id, &meta) };
            self.intact.files.push(entry);
            self.new.files.extend(is_new.then_some(entry));
            (self.intact.next_file, self.new.next_file) = (id + 1, id + 1);
        }

        async fn new_values(&self) -> Points {
            let (id, disk) = (self.intact.next_file, BlockingDisk::new("/"));
            let path = format!("{}/{}", self.dir(), file_name(id));
            let meta = write_new_values((&self.checkout, SHARD), &self.intact, &self.new, &path).await;
            let files = Vec::from_iter(meta.unwrap().map(|meta| file_entry(id, &meta)));
            let manifest = Manifest { next_file: id + 1, files, ..Manifest::default() };
            self.checkout.write_manifest(SHARD, &manifest).unwrap();
            let mut reader = RowReader::open(&disk, &self.dir(), None, TimeRange::ALL).await.unwrap();
            let mut points = Points::new();
            while let Some((key, rows)) = reader.next().await.unwrap() {
                for (at, time) in rows.times.iter().enumerate() {
                    let Some(Value::Float(value)) = rows.columns[0].get(at) else { panic!("no value") };
                    points.insert((key.to_vec(), *time), value.to_bits());
                }
            }
            points
        }
    }

    /// Returns a point with `value` at every `step`-th time of several blocks, in each series.
    fn points(series: &[&str], step: usize, value: f64) -> Points {
        let times = |key: &&str| {
            let key = key.as_bytes().to_vec();
            (0..30_000).step_by(step).map(move |time| ((key.clone(), time), value.to_bits()))
        };
        series.iter().flat_map(times).collect()
    }

    #[test]
    fn late_rows_are_new_only_where_no_shared_file_has_a_later_version() {
        block_on(async {
            let mut shard = Shard::new();
            let shared = points(&["a", "b", "d"], 2, 1.0);
            let (late, newest) = (points(&["b", "c", "d"], 3, 2.0), points(&["d", "e"], 7, f64::NAN));
            shard.add(false, 5, &shared).await;
            shard.add(true, 3, &late).await;
            shard.add(true, 7, &newest).await;
            let late = late.into_iter().filter(|(point, _)| !shared.contains_key(point));
            assert!(shard.new_values().await == late.chain(newest).collect());
        });
    }

    #[test]
    fn value_that_is_written_again_is_new() {
        block_on(async {
            let (mut shard, repeated) = (Shard::new(), points(&["a"], 1_000, 1.0));
            shard.add(false, 5, &points(&["a"], 1, 1.0)).await;
            assert_eq!(shard.new_values().await, Points::new());
            shard.add(true, 7, &repeated).await;
            assert_eq!(shard.new_values().await, repeated);
        });
    }
}
