//! The compaction fast path for small series, which are the common case in shards with millions of series.
//!
//! It applies when a series has one *plain* block per file, later files hold later timestamps, and any cached
//! rows come last. A plain block is stored inline in its index page and has no nulls or statistics. The rows
//! are then concatenated into buffers that are reused for every series.

use smallvec::SmallVec;
use tidemark_model::FieldType;

use crate::compact::input::CompactionInput;
use crate::data::{Column, Rows};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::{FieldId, TsmWriter};

/// The rows of one series. The column buffers are reused if the next series has the same fields.
#[derive(Default)]
pub(super) struct SmallRows {
    times: Vec<i64>,
    columns: Vec<(FieldId, Column)>,
}

impl SmallRows {
    /// Concatenates the current series of each of `inputs` (oldest first), followed by the `cached` rows.
    /// Returns false if the series does not qualify for the fast path. The caller must already have started
    /// the series in `writer`.
    pub(crate) fn gather<D: Disk>(
        &mut self,
        inputs: &[&CompactionInput<D>],
        cached: Option<&Rows>,
        writer: &mut TsmWriter<D>,
    ) -> Result<bool> {
        let mut previous_max_time = None;
        for input in inputs {
            let Some(blocks) = input.peek().map(|series| &series.blocks) else { return Ok(false) };
            let (1, Some((block, _))) = (blocks.len(), blocks.front()) else { return Ok(false) };
            let Some(plain) = block.plain() else { return Ok(false) };
            let fields = plain.columns.iter().map(|column| {
                let field = input.schema.field(column.field)?;
                (field.field_type == column.field_type).then_some((field.name.as_slice(), field.field_type))
            });
            let is_later =
                previous_max_time.is_none_or(|previous_max_time| block.min_time > previous_max_time);
            if !is_later || !self.match_or_reset_fields(fields, writer, previous_max_time.is_none()) {
                return Ok(false);
            }
            previous_max_time = Some(block.max_time);
        }
        if let Some(rows) = cached {
            let fields = rows.fields.iter().zip(&rows.columns).map(|(field, column)| {
                column.present.is_none().then_some((field.name.as_slice(), field.field_type))
            });
            let is_later = previous_max_time.is_none_or(|previous_max_time| {
                rows.times.first().is_some_and(|first| *first > previous_max_time)
            });
            if !is_later || !self.match_or_reset_fields(fields, writer, previous_max_time.is_none()) {
                return Ok(false);
            }
        }
        self.times.clear();
        self.columns.iter_mut().for_each(|(_, column)| column.clear());
        for input in inputs {
            let Some((block, _)) = input.peek().and_then(|series| series.blocks.front()) else { continue };
            let Some(plain) = block.plain() else { continue };
            let columns = self.columns.iter_mut().map(|(_, column)| column);
            plain
                .append_to(&mut self.times, columns)
                .map_err(|error| input.reader.corrupted(block.page_offset(), error.0))?;
        }
        if let Some(rows) = cached {
            self.times.extend_from_slice(&rows.times);
            for ((_, column), more) in self.columns.iter_mut().zip(&rows.columns) {
                column.append(more);
            }
        }
        Ok(true)
    }

    /// Returns whether `fields` match the buffered columns, in order. If `reset` is true, the columns are
    /// changed to match.
    fn match_or_reset_fields<'f, D: Disk>(
        &mut self,
        fields: impl ExactSizeIterator<Item = Option<(&'f [u8], FieldType)>>,
        writer: &mut TsmWriter<D>,
        reset: bool,
    ) -> bool {
        if reset {
            self.columns.truncate(fields.len());
        } else if self.columns.len() != fields.len() {
            return false;
        }
        for (at, field) in fields.enumerate() {
            let Some((name, field_type)) = field else { return false };
            let field_id = writer.intern_field(name, field_type);
            match self.columns.get_mut(at) {
                Some((field, _)) if *field == field_id => {}
                Some(column) if reset => *column = (field_id, Column::empty(field_type)),
                None if reset => self.columns.push((field_id, Column::empty(field_type))),
                _ => return false,
            }
        }
        true
    }

    pub(crate) fn len(&self) -> usize {
        self.times.len()
    }

    /// Writes the buffered rows to the writer's current series.
    pub(crate) async fn write<D: Disk>(&self, writer: &mut TsmWriter<D>) -> Result<()> {
        let columns: SmallVec<_, 16> = self.columns.iter().map(|(field, column)| (*field, column)).collect();
        writer.write_rows(&self.times, &columns).await
    }
}
