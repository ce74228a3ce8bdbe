//! `inspect dump`: prints the index or the values of one TSM file.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use tidemark_engine::data::versions::is_version_column;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_model::MARKER_FIELD;

use super::output::{CorruptionLog, ignore_broken_pipe};
use super::rows::TolerantReader;
use crate::common::units::format_time;
use crate::{Result, failed_to};

/// Dumps a file and returns whether it is free of corruption.
pub(crate) fn run(path: &Path, with_values: bool) -> Result<bool> {
    let absolute = path.canonicalize().map_err(failed_to("resolve", path))?;
    if !absolute.is_file() {
        return Err(format!("{}: expected a TSM file, found a directory", path.display()).into());
    }
    let dir = absolute.parent().unwrap_or(Path::new("/"));
    let (disk, corruptions) = (BlockingDisk::new(dir), CorruptionLog::new(dir));
    let Some(reader) = TolerantReader::open(&disk, &absolute.to_string_lossy(), &corruptions) else {
        return Ok(false);
    };
    let mut out = BufWriter::new(io::stdout().lock());
    let written = match with_values {
        true => reader.write_lines(&[], 0, &mut out),
        false => write_index(&reader, &mut out, &corruptions),
    };
    ignore_broken_pipe(written.and_then(|()| out.flush()))?;
    Ok(corruptions.is_empty())
}

fn write_index(
    reader: &TolerantReader<'_>,
    out: &mut dyn Write,
    corruptions: &CorruptionLog,
) -> io::Result<()> {
    let meta = reader.file.meta();
    writeln!(
        out,
        "{}: {} bytes, {} series, {} blocks, {} rows, {} values, {} to {}{}",
        reader.file.path(),
        meta.bytes,
        meta.series,
        meta.blocks,
        meta.rows,
        meta.values,
        format_time(meta.min_time),
        format_time(meta.max_time),
        if meta.is_cold { ", cold" } else { "" }
    )?;
    reader.for_each_series(|schema, series| {
        writeln!(out, "{}", String::from_utf8_lossy(&series.key))?;
        for block in &series.blocks {
            let location = match block.is_inline {
                true => "in the index".to_owned(),
                false => format!("{} bytes at byte {}", block.data_length, block.data_at),
            };
            let (from, to) = (format_time(block.min_time), format_time(block.max_time));
            write!(out, "    {from} to {to}: {} rows, {location}", block.rows)?;
            for group in corruptions.check(reader.file.chunks(block)).iter().flat_map(|(groups, _)| groups) {
                for column in &group.columns {
                    let field = &schema.fields[column.layout.field.0 as usize];
                    if field.name == MARKER_FIELD {
                        write!(out, "; samples that are not finite: {}", group.rows - column.nulls)?;
                    } else if !is_version_column(&field.name) {
                        let name = String::from_utf8_lossy(&field.name);
                        write!(out, "; {name} ({}): {}", field.field_type.name(), group.rows - column.nulls)?;
                    }
                }
            }
            writeln!(out)?;
        }
        Ok(())
    })
}
