//! `inspect dump`: prints the index or the values of one TSM file.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use futures_lite::future::block_on;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::model::versions::is_version_column;
use tidemark_engine::tsm::{BlockCache, TsmReader};

use super::output::{CorruptionLog, ignore_broken_pipe};
use super::rows;
use super::rows::TolerantSeriesCursor;
use crate::common::units::format_time;
use crate::{Result, failed_to};

/// Dumps a file and returns whether it is free of corruption.
pub(crate) fn run(path: &Path, with_values: bool) -> Result<bool> {
    let absolute = path.canonicalize().map_err(failed_to("resolve", path))?;
    if !absolute.is_file() {
        return Err(format!("{}: expected a TSM file, found a directory", path.display()));
    }
    let disk = BlockingDisk::new(absolute.parent().unwrap_or(Path::new("/")));
    let name = absolute.to_string_lossy();
    let mut out = BufWriter::new(io::stdout().lock());
    let mut corruptions = CorruptionLog::default();
    let written = block_on(async {
        let reader = match TsmReader::open(&disk, &name, BlockCache::new(0)).await {
            Ok(reader) => reader,
            Err(error) => {
                corruptions.report(error);
                return Ok(());
            }
        };
        match with_values {
            true => write_values(&reader, &mut out, &mut corruptions).await,
            false => write_index(&reader, &mut out, &mut corruptions).await,
        }
    });
    ignore_broken_pipe(written.and_then(|()| out.flush()))?;
    Ok(corruptions.is_empty())
}

async fn write_values(
    reader: &TsmReader<BlockingDisk>,
    out: &mut dyn Write,
    corruptions: &mut CorruptionLog,
) -> io::Result<()> {
    let mut lines = Vec::new();
    rows::for_each(reader, &mut |error| corruptions.report(error), &mut |series_rows| {
        lines.clear();
        series_rows.put_lines(|_| true, &mut lines);
        out.write_all(&lines)
    })
    .await
}

async fn write_index(
    reader: &TsmReader<BlockingDisk>,
    out: &mut dyn Write,
    corruptions: &mut CorruptionLog,
) -> io::Result<()> {
    let meta = reader.meta();
    writeln!(
        out,
        "{}: {} bytes, {} series, {} blocks, {} rows, {} values, {} to {}{}",
        reader.path(),
        meta.bytes,
        meta.series,
        meta.blocks,
        meta.rows,
        meta.values,
        format_time(meta.min_time),
        format_time(meta.max_time),
        if meta.is_cold { ", cold" } else { "" }
    )?;
    let Some(mut cursor) = TolerantSeriesCursor::begin(reader, &mut |error| corruptions.report(error)).await
    else {
        return Ok(());
    };
    while cursor.next(&mut |error| corruptions.report(error)).await {
        let (schema, series) = (&*cursor.schema, &cursor.series);
        writeln!(out, "{}", String::from_utf8_lossy(&series.key))?;
        for block in &series.blocks {
            let location = match block.is_inline {
                true => "in the index".to_owned(),
                false => format!("{} bytes at byte {}", block.data_length, block.data_at),
            };
            write!(
                out,
                "    {} to {}: {} rows, {location}",
                format_time(block.min_time),
                format_time(block.max_time),
                block.rows
            )?;
            match reader.chunks(block) {
                Ok((groups, _)) => {
                    for group in &groups {
                        for column in &group.columns {
                            let field = &schema.fields[column.layout.field.0 as usize];
                            if !is_version_column(&field.name) {
                                let name = String::from_utf8_lossy(&field.name);
                                let values = group.rows - column.nulls;
                                write!(out, "; {name} ({}): {values}", field.field_type.name())?;
                            }
                        }
                    }
                    writeln!(out)?;
                }
                Err(error) => {
                    writeln!(out)?;
                    corruptions.report(error);
                }
            }
        }
    }
    Ok(())
}
