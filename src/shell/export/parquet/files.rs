//! Writes the files of one measurement, in memory that does not grow with their size.
//!
//! Rows are buffered until they fill a row group. A query that fills one on its own starts a new file, so
//! that its rows can be discarded by removing whole files.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;

use parquet::basic::{Compression, Encoding};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::{ColumnPath, Type};

use super::directory::ExportDirectory;
use super::rows::Rows;
use super::schema::Schema;
use crate::error::{Error, Result};
use crate::export::pieces::Destination;

/// A row group or a file ends when it has reached one of its limits.
#[derive(Clone, Copy)]
struct Limits {
    group_bytes: usize,
    group_rows: usize,
    /// The writer keeps about 1 kB for each column of each row group until the file ends.
    file_column_chunks: usize,
}

const LIMITS: Limits = Limits { group_bytes: 32 << 20, group_rows: 1 << 20, file_column_chunks: 20_000 };

pub(super) struct Files<'a> {
    directory: &'a mut ExportDirectory,
    schema: &'a Schema,
    parquet_type: Arc<Type>,
    properties: Arc<WriterProperties>,
    limits: Limits,
    /// The unwritten rows of the current query.
    pub rows: Rows,
    /// The unwritten rows of earlier queries, and their total number and size.
    kept: Vec<Rows>,
    kept_rows: usize,
    kept_bytes: usize,
    /// Each file, and its number of rows. `writer` writes the last.
    paths: Vec<(PathBuf, u64)>,
    writer: Option<SerializedFileWriter<File>>,
    /// The position in `paths` of the current query's first file, if it has one.
    first_pending_file: Option<usize>,
}

impl<'a> Files<'a> {
    /// `path` has the names of the database, the policy and the measurement.
    pub(super) fn new(
        directory: &'a mut ExportDirectory,
        schema: &'a Schema,
        path: [&str; 3],
    ) -> Result<Self> {
        // Converting a string to a path would split it at dots.
        let column = |name: &str| ColumnPath::new(vec![name.to_owned()]);
        let metadata = KeyValue::new("tidemark".to_owned(), schema.metadata(path).to_string());
        let mut properties = WriterProperties::builder()
            .set_compression(Compression::SNAPPY)
            .set_dictionary_enabled(false)
            .set_statistics_enabled(EnabledStatistics::Chunk)
            .set_offset_index_disabled(true)
            .set_column_encoding(column("time"), Encoding::DELTA_BINARY_PACKED)
            .set_key_value_metadata(Some(vec![metadata]));
        for tag in &schema.tags {
            properties = properties.set_column_dictionary_enabled(column(&tag.column), true);
        }
        Ok(Self {
            directory,
            schema,
            parquet_type: Arc::new(schema.parquet_type().map_err(write_error)?),
            properties: Arc::new(properties.build()),
            limits: LIMITS,
            rows: Rows::new(schema),
            kept: Vec::new(),
            kept_rows: 0,
            kept_bytes: 0,
            paths: Vec::new(),
            writer: None,
            first_pending_file: None,
        })
    }

    /// Must be called after each row.
    pub(super) fn flush_if_full(&mut self) -> Result {
        if self.kept_bytes + self.rows.bytes() < self.limits.group_bytes
            && self.kept_rows + self.rows.len() < self.limits.group_rows
        {
            return Ok(());
        }
        if !self.kept.is_empty() {
            self.write_kept()?;
            return self.flush_if_full();
        }
        if self.first_pending_file.is_none() {
            self.close_file()?;
            self.first_pending_file = Some(self.paths.len());
        }
        let rows = std::mem::replace(&mut self.rows, Rows::new(self.schema));
        self.write_group(vec![rows])
    }

    /// Returns the complete files, and their total number of rows.
    pub(super) fn finish(mut self) -> Result<(Vec<PathBuf>, u64)> {
        self.write_kept()?;
        self.close_file()?;
        let rows = self.paths.iter().map(|(_, rows)| rows).sum();
        Ok((self.paths.into_iter().map(|(path, _)| path).collect(), rows))
    }

    /// Removes all files.
    pub(super) fn remove(mut self) -> Result {
        self.remove_from(0)
    }

    fn remove_from(&mut self, first: usize) -> Result {
        self.writer = None;
        self.paths.drain(first..).try_for_each(|(path, _)| fs::remove_file(path)).map_err(write_error)
    }

    fn write_kept(&mut self) -> Result {
        (self.kept_rows, self.kept_bytes) = (0, 0);
        let kept = std::mem::take(&mut self.kept);
        if kept.is_empty() { Ok(()) } else { self.write_group(kept) }
    }

    fn write_group(&mut self, mut parts: Vec<Rows>) -> Result {
        let writer = match &mut self.writer {
            Some(writer) => writer,
            None => {
                let (path, file) = self.directory.create_file()?;
                self.paths.push((path, 0));
                let writer =
                    SerializedFileWriter::new(file, self.parquet_type.clone(), self.properties.clone());
                self.writer.insert(writer.map_err(write_error)?)
            }
        };
        let columns = write_row_group(writer, self.schema, &mut parts).map_err(write_error)?;
        if let Some((_, rows)) = self.paths.last_mut() {
            *rows += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        }
        let is_full = writer.flushed_row_groups().len() * columns >= self.limits.file_column_chunks;
        if is_full { self.close_file() } else { Ok(()) }
    }

    fn close_file(&mut self) -> Result {
        self.writer.take().map_or(Ok(()), |writer| writer.close().map(|_| ()).map_err(write_error))
    }
}

impl Destination for Files<'_> {
    fn keep(&mut self) -> Result {
        self.first_pending_file = None;
        if self.rows.len() > 0 {
            self.kept_rows += self.rows.len();
            self.kept_bytes += self.rows.bytes();
            self.kept.push(std::mem::replace(&mut self.rows, Rows::new(self.schema)));
        }
        Ok(())
    }

    fn discard(&mut self) -> Result {
        self.rows = Rows::new(self.schema);
        self.first_pending_file.take().map_or(Ok(()), |first| self.remove_from(first))
    }
}

/// Returns the number of columns.
fn write_row_group(
    writer: &mut SerializedFileWriter<File>,
    schema: &Schema,
    parts: &mut [Rows],
) -> Result<usize, ParquetError> {
    let (mut group, mut columns) = (writer.next_row_group()?, 0);
    while let Some(mut out) = group.next_column()? {
        parts.iter_mut().try_for_each(|part| part.write_column(schema, columns, &mut out))?;
        out.close()?;
        columns += 1;
    }
    group.close().map(|_| columns)
}

fn write_error(error: impl std::error::Error) -> Error {
    // The crate wraps the errors of the file.
    let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    Error::other(cause).context("failed to write a Parquet file")
}

#[cfg(test)]
mod tests {
    use parquet::file::reader::{FileReader, SerializedFileReader};

    use super::super::schema::tests::keys;
    use super::*;

    /// Runs queries that each have a number of rows, and are kept or discarded. Checks the rows of the files,
    /// and the size of each row group of each file.
    fn check(limits: Limits, queries: &[(usize, bool)], expected: &[&[i64]]) {
        let (root, schema) =
            (tempfile::tempdir().unwrap(), Schema::new(&keys("k::tag n::integer s::string")));
        let mut directory = ExportDirectory::create(root.path()).unwrap();
        let mut files = Files { limits, ..Files::new(&mut directory, &schema, ["d", "p", "m"]).unwrap() };
        let (mut number, mut kept) = (0, Vec::new());
        for &(rows, is_kept) in queries {
            for _ in 0..rows {
                number += 1;
                let tag = (number % 2 == 0).then(|| (0, format!("k{number}")));
                files.rows.begin_series(tag.as_slice());
                files.rows.push_bits(0, number);
                let text = (number % 3 == 0).then(|| format!("s{number}"));
                text.iter().for_each(|text| files.rows.push_text(1, text));
                files.rows.end_row(0);
                files.flush_if_full().unwrap();
                let show = |text: Option<String>| text.map_or("null".to_owned(), |text| format!("{text:?}"));
                kept.extend(is_kept.then(|| [show(tag.map(|it| it.1)), number.to_string(), show(text)]));
            }
            if is_kept { files.keep() } else { files.discard() }.unwrap();
        }
        let (paths, count) = files.finish().unwrap();
        let open = |path| SerializedFileReader::new(File::open(path).unwrap()).unwrap();
        let readers = Vec::from_iter(paths.iter().map(open));
        let rows = readers.iter().flat_map(|reader| reader.get_row_iter(None).unwrap()).map(|row| {
            Vec::from_iter(row.unwrap().get_column_iter().skip(1).map(|(_, value)| value.to_string()))
        });
        assert_eq!(Vec::from_iter(rows), kept);
        assert_eq!(count, kept.len() as u64);
        let groups = readers.iter().map(|it| it.metadata().row_groups().iter().map(|it| it.num_rows()));
        assert_eq!(Vec::from_iter(groups.map(Vec::from_iter)), expected);
        assert_eq!(fs::read_dir(paths[0].parent().unwrap()).unwrap().count(), paths.len());
    }

    #[test]
    fn limits_end_row_groups_and_files() {
        check(LIMITS, &[(2_500, true)], &[&[2_500]]);
        check(Limits { group_rows: 4, ..LIMITS }, &[(9, true)], &[&[4, 4, 1]]);
        check(Limits { group_bytes: 1, ..LIMITS }, &[(2, true)], &[&[1, 1]]);
        check(Limits { group_rows: 2, file_column_chunks: 8, ..LIMITS }, &[(5, true)], &[&[2, 2], &[1]]);
    }

    #[test]
    fn rows_of_a_failed_query_are_discarded() {
        let limits = Limits { group_rows: 4, file_column_chunks: 8, ..LIMITS };
        check(limits, &[(1, true), (1, false), (0, true), (2, true)], &[&[3]]);
        check(limits, &[(3, true), (2, false), (2, true)], &[&[3, 2]]);
        check(limits, &[(5, true), (13, false), (1, true)], &[&[4, 1], &[1]]);
        check(limits, &[(1, true), (5, false), (5, true)], &[&[1], &[4, 1]]);
    }
}
