//! Turns rows into line protocol with timestamps in nanoseconds.

use std::fmt::NumBuffer;
use std::io::{self, BufRead};
use std::ops::Range;
use std::rc::Rc;

use tidemark_model::{FieldType, TIME_MAX, TIME_MIN};

use crate::cell::{self, Mismatch};
use crate::error::{BadRow, Error, Result};
use crate::local_time::{Instant, resolve};
use crate::plan::Plan;
use crate::row::{Role, Row, TimeCache};
use crate::tables::Tables;
use crate::targets::Binding;

/// A row of the file, and what has become of it.
pub struct Converted<'a> {
    /// One-based physical lines.
    pub first_line: u64,
    pub last_line: u64,
    /// The offset of the row's end in the input.
    pub end_offset: u64,
    /// The row, and the annotations and header that it needs, in UTF-8 and with their line endings.
    pub raw: &'a str,
    pub preamble: &'a Rc<str>,
    pub outcome: Outcome<'a>,
}

pub enum Outcome<'a> {
    /// `line` has no newline.
    Point {
        line: &'a [u8],
        time: i64,
    },
    /// The row has a time, but no values.
    Empty,
    Bad(BadRow),
}

pub struct Converter<'a> {
    tables: Tables<'a>,
    plan: &'a Plan,
    binding: Binding,
    times: TimeCache<Option<Instant>>,
    pub(crate) point: Point,
}

/// The point of the last row.
#[derive(Default)]
pub(crate) struct Point {
    pub line: Vec<u8>,
    pub series: u128,
    pub time: i64,
    /// For each value, its target's position and its place in `line`.
    pub values: Vec<(usize, Range<usize>)>,
}

impl<'a> Converter<'a> {
    /// `input` must have the text from which `plan` was made.
    pub fn new(plan: &'a Plan, input: Box<dyn BufRead + 'a>) -> Self {
        let tables = Tables::new(input, plan.dialect, &plan.options);
        Self { tables, plan, binding: Binding::default(), times: TimeCache::new(), point: Point::default() }
    }

    pub fn next(&mut self) -> Result<Option<Converted<'_>>> {
        let Some(row) = self.tables.next()? else { return Ok(None) };
        let (plan, point) = (self.plan, &mut self.point);
        let converted = bind(row, plan, &mut self.times, &mut self.binding)?
            .and_then(|instant| point.convert(row, instant, &self.binding, plan));
        Ok(Some(Converted {
            first_line: row.record.first_line,
            last_line: row.record.last_line,
            end_offset: row.record.end_offset,
            raw: &row.record.raw,
            preamble: &row.table.preamble,
            outcome: match converted {
                Ok(()) if point.values.is_empty() => Outcome::Empty,
                Ok(()) => Outcome::Point { line: &point.line, time: point.time },
                Err(bad) => Outcome::Bad(bad),
            },
        }))
    }

    /// Returns the series and the time of the next row that has them. Does not read its values.
    pub(crate) fn next_key(&mut self) -> Result<Option<(u128, i64)>> {
        let (plan, point) = (self.plan, &mut self.point);
        while let Some(row) = self.tables.next()? {
            if let Ok(instant) = bind(row, plan, &mut self.times, &mut self.binding)?
                && let Ok(series) = self.binding.put_series(row, &plan.targets, &mut point.line)
                && let Ok(time) = choose_time(row, instant, series, plan)
            {
                return Ok(Some((series, time)));
            }
        }
        Ok(None)
    }
}

/// Checks a row, updates `binding` for it, and returns its time.
fn bind(
    row: Row<'_>,
    plan: &Plan,
    times: &mut TimeCache<Option<Instant>>,
    binding: &mut Binding,
) -> Result<Result<Instant, BadRow>> {
    let instant = row.check().and_then(|()| read_time(row, plan, times));
    if instant.is_ok() {
        let changed = || Error::Io(io::Error::other("the file has changed since it was checked"));
        binding.update(row, |key| plan.targets.find(key).ok_or_else(changed))?;
    }
    Ok(instant)
}

fn read_time(row: Row<'_>, plan: &Plan, times: &mut TimeCache<Option<Instant>>) -> Result<Instant, BadRow> {
    let format = row.table.time_format.as_ref().or(plan.time_format.as_ref().map(|(format, _)| format));
    let instant = times.get(row, |text| resolve(format?.read(text)?, row.table.zone.as_ref()));
    instant.ok_or_else(|| row.bad_time(Mismatch("is not a time in the file's format")))
}

fn choose_time(row: Row<'_>, instant: Instant, series: u128, plan: &Plan) -> Result<i64, BadRow> {
    let time = match instant {
        Instant::Unique(time) => time,
        Instant::Repeated { first, second, change } => {
            let unknown = "occurs twice, and the order of the rows does not show which is meant: add its \
                               offset, such as +01:00";
            let is_first = plan.turns.is_first_pass(series, change, row.record.first_line);
            if is_first.ok_or_else(|| row.bad_time(Mismatch(unknown)))? { first } else { second }
        }
        Instant::Skipped => return Err(row.bad_time(Mismatch("does not exist in its zone"))),
    };
    storable(time).ok_or_else(|| row.bad_time(Mismatch("is not between 1678 and 2262")))
}

/// Returns `time` if a point can have it.
pub(crate) fn storable(time: i128) -> Option<i64> {
    i64::try_from(time).ok().filter(|time| (TIME_MIN..=TIME_MAX).contains(time))
}

impl Point {
    fn convert(
        &mut self,
        row: Row<'_>,
        instant: Instant,
        binding: &Binding,
        plan: &Plan,
    ) -> Result<(), BadRow> {
        self.series = binding.put_series(row, &plan.targets, &mut self.line)?;
        self.put_fields(row, binding, plan)?;
        if self.values.is_empty() {
            return Ok(());
        }
        self.time = choose_time(row, instant, self.series, plan)?;
        self.line.push(b' ');
        self.line.extend_from_slice(self.time.format_into(&mut NumBuffer::new()).as_bytes());
        Ok(())
    }

    fn put_fields(&mut self, row: Row<'_>, binding: &Binding, plan: &Plan) -> Result<(), BadRow> {
        let line = &mut self.line;
        self.values.clear();
        for (column, position) in binding.positions.iter().enumerate() {
            let target = &plan.targets.all[*position];
            let text = &*match target.role {
                Role::Field(Some(FieldType::String)) => row.text(column),
                Role::Field(_) | Role::Literal if !cell::is_missing(row.cell(column)) => {
                    row.cell(column).into()
                }
                _ => continue,
            };
            if text.is_empty() && !row.is_blank_string(column) {
                continue;
            }
            line.push(if self.values.is_empty() { b' ' } else { b',' });
            line.extend_from_slice(&target.key);
            line.push(b'=');
            let start = line.len();
            let written = match target.role {
                Role::Field(Some(field_type)) => {
                    cell::put_value(line, text, field_type, plan.options.decimal_comma)
                }
                _ => cell::put_literal(line, text),
            };
            written.map_err(|mismatch| row.bad_cell(column, mismatch))?;
            self.values.push((*position, start..line.len()));
        }
        Ok(())
    }
}
