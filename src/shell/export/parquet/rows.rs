//! Buffers rows by column, and encodes them. A null takes no memory, and a tag is stored once per series.

use bytes::Bytes;
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DataType, DoubleType, Int64Type};
use parquet::errors::Result;
use parquet::file::writer::SerializedColumnWriter;

use super::schema::{FieldType, Schema};

/// The most rows that are passed to the encoder at once.
const BATCH_ROWS: usize = 1_024;

/// The encoder ends a page only between batches, so a batch of strings has about this size.
const BATCH_BYTES: usize = 256 << 10;

/// The memory of a value in [`Cells`], without its text.
const CELL_BYTES: usize = size_of::<u32>() + size_of::<u64>();

#[derive(Default)]
pub(super) struct Rows {
    times: Vec<i64>,
    /// The first row of each series.
    series_starts: Vec<u32>,
    /// The positions in these columns are series, not rows.
    tags: Vec<Cells>,
    fields: Vec<Cells>,
    bytes: usize,
}

/// The values of one column.
#[derive(Default, Clone)]
struct Cells {
    /// The ascending positions that have a value.
    positions: Vec<u32>,
    /// The bits of each number or boolean, or the end of each string in `text`.
    words: Vec<u64>,
    text: Vec<u8>,
}

impl Cells {
    /// Returns the memory that the value takes.
    fn push_text(&mut self, position: usize, text: &str) -> usize {
        self.text.extend_from_slice(text.as_bytes());
        self.positions.push(position as u32);
        self.words.push(self.text.len() as u64);
        CELL_BYTES + text.len()
    }

    /// Takes the text, and returns a function that gives the string with an index.
    fn take_strings(&mut self) -> impl Fn(&[u64], usize) -> ByteArray + use<> {
        let text = Bytes::from(std::mem::take(&mut self.text));
        move |ends, at| {
            text.slice(at.checked_sub(1).map_or(0, |it| ends[it] as usize)..ends[at] as usize).into()
        }
    }
}

impl Rows {
    pub(super) fn new(schema: &Schema) -> Self {
        let (tags, fields) = (schema.tags.len(), schema.fields.len());
        Self {
            tags: vec![Cells::default(); tags],
            fields: vec![Cells::default(); fields],
            bytes: size_of::<Self>() + (tags + fields) * size_of::<Cells>(),
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.times.len()
    }

    /// Returns the memory in use, without spare capacity.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the tags of the current row and of those that follow. Each has its position in the schema.
    pub(super) fn begin_series(&mut self, tags: &[(usize, String)]) {
        for (at, value) in tags {
            self.bytes += self.tags[*at].push_text(self.series_starts.len(), value);
        }
        self.series_starts.push(self.len() as u32);
        self.bytes += size_of::<u32>();
    }

    /// Sets a number or a boolean of the current row.
    #[inline]
    pub(super) fn push_bits(&mut self, field: usize, bits: u64) {
        let cells = &mut self.fields[field];
        cells.positions.push(self.times.len() as u32);
        cells.words.push(bits);
        self.bytes += CELL_BYTES;
    }

    pub(super) fn push_text(&mut self, field: usize, text: &str) {
        self.bytes += self.fields[field].push_text(self.times.len(), text);
    }

    pub(super) fn end_row(&mut self, time: i64) {
        self.times.push(time);
        self.bytes += size_of::<i64>();
    }

    /// Encodes the column with this position in the file, and frees its values.
    pub(super) fn write_column(
        &mut self,
        schema: &Schema,
        column: usize,
        out: &mut SerializedColumnWriter<'_>,
    ) -> Result<()> {
        match column.checked_sub(1) {
            None => out.typed::<Int64Type>().write_batch(&self.times, None, None).map(|_| ()),
            Some(tag) if tag < self.tags.len() => self.write_tag(tag, out),
            Some(at) => {
                let field = at - self.tags.len();
                self.write_field(field, schema.fields[field].field_type, out)
            }
        }
    }

    fn write_tag(&mut self, tag: usize, out: &mut SerializedColumnWriter<'_>) -> Result<()> {
        let mut cells = std::mem::take(&mut self.tags[tag]);
        let (string, out) = (cells.take_strings(), out.typed::<ByteArrayType>());
        let ends = self.series_starts.iter().skip(1).copied().chain([self.len() as u32]);
        let (mut next, mut values, mut levels) = (0, Vec::new(), Vec::new());
        for (series, (start, end)) in (0..).zip(self.series_starts.iter().zip(ends)) {
            let value = (cells.positions.get(next) == Some(&series)).then(|| string(&cells.words, next));
            next += usize::from(value.is_some());
            let mut remaining = (end - start) as usize;
            while remaining > 0 {
                let count = remaining.min(BATCH_ROWS - levels.len());
                levels.resize(levels.len() + count, i16::from(value.is_some()));
                if let Some(value) = &value {
                    values.resize(values.len() + count, value.clone());
                }
                remaining -= count;
                if levels.len() == BATCH_ROWS {
                    out.write_batch(&values, Some(&levels), None)?;
                    values.clear();
                    levels.clear();
                }
            }
        }
        out.write_batch(&values, Some(&levels), None).map(|_| ())
    }

    fn write_field(
        &mut self,
        field: usize,
        kind: FieldType,
        out: &mut SerializedColumnWriter<'_>,
    ) -> Result<()> {
        let mut cells = std::mem::take(&mut self.fields[field]);
        let batch_rows = (BATCH_BYTES * cells.words.len() / cells.text.len().max(1)).clamp(1, BATCH_ROWS);
        let batch_rows = if cells.text.is_empty() { BATCH_ROWS } else { batch_rows };
        let string = cells.take_strings();
        let (column, words) =
            (Column { positions: &cells.positions, rows: self.len(), batch_rows }, &cells.words);
        match kind {
            FieldType::Integer | FieldType::Unsigned => column.write::<Int64Type>(out, |at| words[at] as i64),
            FieldType::Float => column.write::<DoubleType>(out, |at| f64::from_bits(words[at])),
            FieldType::Boolean => column.write::<BoolType>(out, |at| words[at] != 0),
            FieldType::String => column.write::<ByteArrayType>(out, |at| string(words, at)),
        }
    }
}

struct Column<'a> {
    positions: &'a [u32],
    rows: usize,
    batch_rows: usize,
}

impl Column<'_> {
    /// `value` returns the value with an index.
    fn write<T: DataType>(
        &self,
        out: &mut SerializedColumnWriter<'_>,
        value: impl Fn(usize) -> T::T,
    ) -> Result<()> {
        let (out, mut next, mut values, mut levels) = (out.typed::<T>(), 0, Vec::new(), Vec::new());
        for start in (0..self.rows).step_by(self.batch_rows) {
            values.clear();
            levels.clear();
            levels.resize(self.batch_rows.min(self.rows - start), 0);
            while let Some(level) =
                self.positions.get(next).and_then(|it| levels.get_mut(*it as usize - start))
            {
                *level = 1;
                values.push(value(next));
                next += 1;
            }
            out.write_batch(&values, Some(&levels), None)?;
        }
        Ok(())
    }
}
