//! Splits a query that exceeds a limit of the server, and repeats one that finds the server busy.
//!
//! A query can fail after it has delivered rows. Those rows are discarded, so none is written twice. The
//! earlier half of a time range is read first, so each series is written in ascending order.

use std::ops::RangeInclusive;
use std::time::Duration;

use tidemark_cli::errln;
use tidemark_influxql::quote_ident;

use super::series_filter::{SeriesFilter, TagSample};
use crate::error::{ErrorKind, Result};

/// The times that a point can have.
pub(super) const ALL_TIME: RangeInclusive<i64> = i64::MIN + 2..=i64::MAX - 1;

/// [`split_series`] tests 4 bits of each of the last 8 characters of each tag.
pub const SPLITS_PER_TAG: usize = 32;

/// The chunk size after even single rows have exceeded the memory limit, which shows that the series did.
const CHUNK_ROWS_AFTER_SPLIT: u64 = 100;

/// The pauses for a busy server double from the first, up to the longest, and add up to about two minutes.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(8);
const RETRIES_MAX: u32 = 19;

const UNSPLITTABLE: &str = "the export cannot split the query further, so raise the limit on the server";

/// The rows that one query reads.
#[derive(Debug, Clone)]
pub(super) struct Piece {
    time: RangeInclusive<i64>,
    filters: Vec<SeriesFilter>,
    pub chunk_rows: u64,
}

/// Where the rows of a query wait until it has ended.
pub(super) trait Destination {
    /// Accepts the rows since the last call of either method.
    fn keep(&mut self) -> Result;

    /// Removes those rows.
    fn discard(&mut self) -> Result;
}

/// The destination of queries that write no rows.
impl Destination for () {
    fn keep(&mut self) -> Result {
        Ok(())
    }

    fn discard(&mut self) -> Result {
        Ok(())
    }
}

/// The earliest and the latest time that a query has delivered.
#[derive(Debug, Default)]
pub(super) struct TimesSeen(Option<(i64, i64)>);

impl TimesSeen {
    pub(super) fn add(&mut self, time: i64) {
        let (first, last) = self.0.unwrap_or((time, time));
        self.0 = Some((first.min(time), last.max(time)));
    }
}

impl Piece {
    pub(super) fn new(time: RangeInclusive<i64>, chunk_rows: u64) -> Self {
        Self { time, filters: Vec::new(), chunk_rows }
    }

    /// Returns the `WHERE` clause with a leading space, or nothing for all rows.
    pub(super) fn condition(&self) -> String {
        let (first, last) = (self.time.start(), self.time.end());
        let bounds = [
            (first > ALL_TIME.start()).then(|| format!(" AND time >= {first}")),
            (last < ALL_TIME.end()).then(|| format!(" AND time <= {last}")),
        ];
        let filters = self.filters.iter().map(SeriesFilter::to_string);
        let terms = String::from_iter(bounds.into_iter().flatten().chain(filters));
        terms.replacen(" AND", " WHERE", 1)
    }

    /// Splits amid the delivered rows, because an open range would take many splits to reach the data.
    fn split_time(&self, seen: &TimesSeen) -> Option<Vec<Self>> {
        let (first, last) = self.time.clone().into_inner();
        let (low, high) = seen.0.unwrap_or((first, last));
        (first < last).then(|| {
            let middle = low.midpoint(high).clamp(first, last - 1);
            [first..=middle, middle + 1..=last].map(|time| Self { time, ..self.clone() }).into()
        })
    }

    fn split_series(&self, list_tags: &impl Fn(&mut TagSample<'_>) -> Result) -> Result<Option<Vec<Self>>> {
        let mut sample = TagSample::new(&self.filters);
        list_tags(&mut sample)?;
        let with = |filter| Self { filters: [&self.filters[..], &[filter]].concat(), ..self.clone() };
        Ok(sample.split().map(|filters| filters.map(with).into()))
    }

    /// Returns smaller pieces that have the same rows, or `None` if nothing can avoid the limit.
    fn split(
        self,
        limit: ErrorKind,
        seen: &TimesSeen,
        list_tags: &impl Fn(&mut TagSample<'_>) -> Result,
    ) -> Result<Option<Vec<Self>>> {
        match limit {
            ErrorKind::TimeLimit => match self.split_time(seen) {
                None => self.split_series(list_tags),
                halves => Ok(halves),
            },
            ErrorKind::MemoryLimit if self.chunk_rows > 1 => {
                Ok(Some(vec![Self { chunk_rows: self.chunk_rows.div_ceil(10), ..self }]))
            }
            ErrorKind::MemoryLimit => Self { chunk_rows: CHUNK_ROWS_AFTER_SPLIT, ..self }.split(
                ErrorKind::SeriesLimit,
                seen,
                list_tags,
            ),
            _ => Ok(self.split_series(list_tags)?.or_else(|| self.split_time(seen))),
        }
    }
}

/// Passes `first` to `read`, or smaller pieces if it exceeds a limit. `list_tags` is called only then.
pub(super) fn read_in_pieces<D: Destination>(
    first: Piece,
    destination: &mut D,
    list_tags: impl Fn(&mut TagSample<'_>) -> Result,
    mut read: impl FnMut(&Piece, &mut D, &mut TimesSeen) -> Result,
) -> Result {
    let is_limit =
        |kind| matches!(kind, ErrorKind::TimeLimit | ErrorKind::SeriesLimit | ErrorKind::MemoryLimit);
    let mut pieces = vec![first];
    while let Some(piece) = pieces.pop() {
        let mut seen = TimesSeen::default();
        let result = retry_while_busy(|| match read(&piece, destination, &mut seen) {
            Ok(()) => destination.keep(),
            Err(error) if is_limit(error.kind()) || error.kind() == ErrorKind::Busy => {
                destination.discard().map_err(|failure| failure.context(&error))?;
                Err(error)
            }
            Err(error) => Err(error),
        });
        match result {
            Err(error) if is_limit(error.kind()) => {
                let parts = piece.split(error.kind(), &seen, &list_tags).map_err(|it| it.context(&error))?;
                pieces.extend(parts.ok_or_else(|| error.advice(UNSPLITTABLE))?.into_iter().rev());
            }
            result => result?,
        }
    }
    Ok(())
}

pub(super) fn retry_while_busy<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    for retries in 0..RETRIES_MAX {
        match attempt() {
            Err(error) if error.kind() == ErrorKind::Busy => {
                if retries == 0 {
                    errln!("note: retrying for up to two minutes: {error}");
                }
                std::thread::sleep(LONGEST_PAUSE.min(FIRST_PAUSE * (1 << retries)));
            }
            result => return result,
        }
    }
    attempt()
}

/// Returns two complementary conditions on one bit of one character of a tag. Each `depth` tests another bit.
pub fn split_series(tags: &[String], depth: usize) -> [String; 2] {
    let (tag, step) = (quote_ident(&tags[depth % tags.len()]), depth / tags.len());
    let class = (0x20..0x7f).filter(|it| it >> (step % 4) & 1 == 1).map(|it: u8| format!(r"\x{it:x}"));
    let class = String::from_iter(class);
    ["=~", "!~"].map(|operator| format!(" AND {tag}::tag {operator} /[{class}].{{{}}}$/", step / 4))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    /// A series and a time.
    type Row = (u64, i64);

    #[derive(Default)]
    struct Written {
        kept: Vec<Row>,
        pending: Vec<Row>,
    }

    impl Destination for Written {
        fn keep(&mut self) -> Result {
            self.kept.append(&mut self.pending);
            Ok(())
        }

        fn discard(&mut self) -> Result {
            self.pending.clear();
            Ok(())
        }
    }

    /// Exports 8 series, in a new order for each query, from a server that fails midway if `is_over` holds.
    fn export(times: &[i64], kind: ErrorKind, is_over: impl Fn(&Piece, &[Row]) -> bool) -> Result {
        let all = Vec::from_iter((0..8).flat_map(|series| times.iter().map(move |time| (series, *time))));
        let (mut written, mut queries) = (Written::default(), 0);
        let list_tags = |sample: &mut TagSample<'_>| {
            (0..8).for_each(|series| sample.add("k".to_owned(), series.to_string()));
            Ok(())
        };
        read_in_pieces(Piece::new(ALL_TIME, 1_000), &mut written, list_tags, |piece, written, seen| {
            queries += 1;
            let has_series = |series: u64| piece.filters.iter().all(|it| it.allows("k", &series.to_string()));
            let mut rows = all.clone();
            rows.retain(|(series, time)| has_series(*series) && piece.time.contains(time));
            rows.sort_by_key(|(series, _)| series ^ (queries % 8));
            let is_failed = is_over(piece, &rows);
            rows.truncate(if is_failed { queries as usize % 7 } else { rows.len() });
            rows.iter().for_each(|(_, time)| seen.add(*time));
            written.pending.extend(rows);
            if is_failed { Err(Error::new(kind, "limit")) } else { Ok(()) }
        })?;
        // The sort is stable, so this also checks the order within each series.
        written.kept.sort_by_key(|(series, _)| *series);
        assert_eq!(written.kept, all);
        Ok(())
    }

    #[test]
    fn every_row_is_written_once_under_every_limit() {
        let has_two_series = |rows: &[Row]| rows.iter().any(|row| row.0 != rows[0].0);
        for times in [&[5][..], &[*ALL_TIME.start(), -1, 0, 1, *ALL_TIME.end()], &Vec::from_iter(0..12)] {
            for limit in [1, 3, 20] {
                export(times, ErrorKind::TimeLimit, |_, rows| rows.len() > limit).unwrap();
                export(times, ErrorKind::SeriesLimit, |_, rows| rows.len() > limit).unwrap();
            }
            export(times, ErrorKind::SeriesLimit, |_, rows| has_two_series(rows)).unwrap();
            export(times, ErrorKind::MemoryLimit, |_, rows| has_two_series(rows)).unwrap();
            export(times, ErrorKind::MemoryLimit, |piece, _| piece.chunk_rows > 1).unwrap();
        }
    }

    #[test]
    fn limit_that_no_split_avoids_is_an_error() {
        for kind in [ErrorKind::TimeLimit, ErrorKind::SeriesLimit, ErrorKind::MemoryLimit, ErrorKind::Other] {
            let error = Error::new(kind, "limit");
            let expected = if kind == ErrorKind::Other { error } else { error.advice(UNSPLITTABLE) };
            assert_eq!(export(&[1, 2], kind, |_, rows| !rows.is_empty()), Err(expected));
        }
    }

    #[test]
    fn busy_server_is_asked_again() {
        let is_busy = std::cell::Cell::new(true);
        export(&[1, 2], ErrorKind::Busy, |_, _| is_busy.replace(false)).unwrap();
    }

    #[test]
    fn condition_omits_open_bounds() {
        assert_eq!(Piece::new(ALL_TIME, 1).condition(), "");
        assert_eq!(Piece::new(-1..=*ALL_TIME.end(), 1).condition(), " WHERE time >= -1");
        assert_eq!(Piece::new(1..=2, 1).condition(), " WHERE time >= 1 AND time <= 2");
    }
}
