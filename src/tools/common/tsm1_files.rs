//! Converts a Tidemark shard group to the TSM files of one InfluxDB shard.
//!
//! A file must be sorted by `series#!~#field`, which can differ from Tidemark's series order. Values that are
//! out of order go into another file, and so does each further part of a series that is too large for memory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tidemark_engine::compact::offline::RowReader;
use tidemark_engine::data::{Column, Field, Rows};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_model::{MARKER_FIELD, TimeRange, series_key};

use super::field_types::{PREFERENCE, Types};
use crate::tsm1::key;
use crate::tsm1::tsm_writer::TsmWriter;
use crate::tsm1::wal::select_values;
use crate::{Result, engine_error, failed_to};

/// Values of a series that are held in memory. A file can have 65 million values of one key.
const VALUES_MAX: usize = 4 << 20;

/// Leaves space for the index within InfluxDB's file size limit of 2 GB.
const FILE_BYTES_MAX: u64 = 1_500_000_000;

/// Maximum number of output files open at once.
const MAX_OPEN_FILES: usize = 8;

/// Converts the shards in the directories `shards` to InfluxDB TSM files in `dir`. Returns the number of
/// values written, and the [types that were left out](hidden_types).
pub(crate) async fn write(
    disk: &BlockingDisk,
    shards: &[String],
    dir: &Path,
) -> Result<(u64, Vec<FieldDefinition>)> {
    let mut hidden = Vec::new();
    loop {
        let mut output = Output { dir: dir.to_owned(), hidden, ..Output::default() };
        for shard in shards {
            output.add_shard(disk, shard).await?;
        }
        hidden = hidden_types(&output.types);
        if hidden.is_empty() {
            return Ok((output.values, output.hidden));
        }
        // This is rare enough to start over, instead of reading every shard twice.
        output.files.iter().try_for_each(|path| fs::remove_file(path).map_err(failed_to("delete", path)))?;
    }
}

/// Returns the types that queries do not read, of the fields that have several. An InfluxDB shard can hold
/// only one.
fn hidden_types(types: &Types) -> Vec<FieldDefinition> {
    let hidden = types.iter().flat_map(|((measurement, field), types)| {
        let hidden = PREFERENCE.into_iter().filter(|it| types.contains(it)).skip(1);
        hidden.map(|field_type| FieldDefinition {
            measurement: measurement.clone(),
            field: field.clone(),
            field_type,
        })
    });
    hidden.collect()
}

/// Consecutive values of one series.
#[derive(Default)]
struct SeriesPart {
    series: Vec<u8>,
    /// The timestamps and values of each field, without nulls.
    fields: BTreeMap<Field, (Vec<i64>, Column)>,
    values: usize,
}

impl SeriesPart {
    fn append(&mut self, rows: Rows) {
        let columns = rows.fields.into_iter().zip(rows.columns);
        // InfluxDB would list markers as a field.
        for (field, column) in columns.filter(|(field, it)| it.has_values() && field.name != MARKER_FIELD) {
            let (times, values) =
                self.fields.entry(field).or_insert_with(|| (Vec::new(), Column::empty(column.field_type())));
            let present = Vec::from_iter((0..column.len()).filter(|at| column.is_present(*at)));
            times.extend(present.iter().map(|at| rows.times[*at]));
            values.append(&Column { data: select_values(&column.data, &present), present: None });
            self.values += present.len();
        }
    }
}

#[derive(Default)]
struct Output {
    dir: PathBuf,
    /// The types to leave out.
    hidden: Vec<FieldDefinition>,
    /// The unfinished files, each with the last key written to it.
    open: Vec<(TsmWriter, Vec<u8>)>,
    /// The files, the types and the number of values that have been written.
    files: Vec<PathBuf>,
    types: Types,
    values: u64,
}

impl Output {
    async fn add_shard(&mut self, disk: &BlockingDisk, dir: &str) -> Result<()> {
        let mut reader = RowReader::open(disk, dir, None, TimeRange::ALL).await.map_err(engine_error)?;
        let mut part = SeriesPart::default();
        while let Some((series, rows)) = reader.next().await.map_err(engine_error)? {
            if series != part.series || part.values >= VALUES_MAX {
                self.add_part(part)?;
                part = SeriesPart { series: series.to_vec(), ..SeriesPart::default() };
            }
            part.append(rows);
        }
        self.add_part(part)?;
        let finished = self.open.drain(..).try_for_each(|(writer, _)| writer.finish());
        finished.map_err(failed_to("write a TSM file in", &self.dir))
    }

    fn add_part(&mut self, part: SeriesPart) -> Result<()> {
        let (mut key, mut file) = (Vec::new(), None);
        for (Field { name, field_type }, (times, column)) in part.fields {
            key::join_into(&part.series, &name, &mut key);
            let measurement = series_key::measurement(&part.series).into_owned();
            let field = FieldDefinition { measurement, field: name, field_type };
            if self.hidden.contains(&field) {
                continue;
            }
            self.types.entry((field.measurement, field.field)).or_default().insert(field_type);
            let at = match file {
                Some(at) => at,
                None => *file.insert(self.file_for(&key)?),
            };
            let (writer, last_key) = &mut self.open[at];
            let added = writer.add(&key, &times, &column.data);
            let has_room = added.map_err(failed_to("write a TSM file in", &self.dir))?;
            assert!(has_room, "BUG: a part of a series has too many blocks");
            last_key.clone_from(&key);
            self.values += times.len() as u64;
        }
        Ok(())
    }

    /// Returns the index of an open file whose last key sorts before `first_key`. Starts a new file if there
    /// is no such file or if it is full.
    fn file_for(&mut self, first_key: &[u8]) -> Result<usize> {
        let replaced = match self.open.iter().position(|(_, last)| last.as_slice() < first_key) {
            Some(at) if self.open[at].0.bytes() < FILE_BYTES_MAX => return Ok(at),
            full => full.or((self.open.len() == MAX_OPEN_FILES).then_some(0)),
        };
        if let Some(at) = replaced {
            self.open.remove(at).0.finish().map_err(failed_to("write a TSM file in", &self.dir))?;
        }
        let path = self.dir.join(format!("{:09}-000000001.tsm", self.files.len() + 1));
        self.open.push((TsmWriter::create(&path).map_err(failed_to("create", &path))?, Vec::new()));
        self.files.push(path);
        Ok(self.open.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::ColumnData;
    use tidemark_model::FieldType;

    use super::*;
    use crate::tsm1::tsm_file::TsmFile;

    #[test]
    fn parts_of_a_series_and_unsorted_series_go_into_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = Output { dir: dir.path().to_owned(), ..Output::default() };
        let parts = ["m,t=a"; MAX_OPEN_FILES + 2].into_iter().chain(["m,t=a!b", "m,t=b"]);
        let mut expected = Vec::new();
        for (series, time) in parts.zip(0..) {
            let mut part = SeriesPart { series: series.into(), ..SeriesPart::default() };
            let field = |name: &str| Field { name: name.into(), field_type: FieldType::Integer };
            let column = Column { data: ColumnData::Integer(vec![1]), present: None };
            part.append(Rows {
                times: vec![time],
                fields: vec![field("w"), field("absent"), field("v")],
                columns: vec![column.clone(), Column::absent(FieldType::Integer, 1), column],
            });
            output.add_part(part).unwrap();
            expected.extend(["v", "w"].map(|field| (time, format!("{series}#!~#{field}").into_bytes())));
        }
        output.open.drain(..).for_each(|(writer, _)| writer.finish().unwrap());
        let mut found = Vec::new();
        for path in &output.files {
            let file = TsmFile::open(path).unwrap();
            let mut keys = file.keys();
            while keys.next().expect("keys are out of order") {
                found.extend(keys.entries.iter().map(|block| (block.min_time, keys.key.clone())));
            }
        }
        found.sort();
        assert_eq!(found, expected);
    }
}
