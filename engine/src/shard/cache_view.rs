//! The rows of a shard that are not in files, as scans read them: of both generations, series by series.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use super::CacheSize;
use crate::cache::{Cache, Newest, Part, ReusedRows, Survey, newest, rows_together};
use crate::compact::ordering::in_order;
use crate::compact::snapshot::read_piece;
use crate::index::active::{ActiveIndex, SeriesPosition, sorted_positions};
use crate::limits::rows_max;
use crate::model::{FieldType, Rows, TimeRange, Version, series_key};
use crate::pace::Pace;
use crate::pace::sorted::sorted;

/// Fields that rows are taken to have where it is not known which are wanted: many.
const FIELDS_UNKNOWN: usize = 1024;

/// Nanoseconds, about, that it takes to look at a row of a cache, and at a field of a shape.
const SURVEYED_NS: u64 = 8;
const SURVEYED_FIELD_NS: u64 = 100;

/// The rows of a shard that are not in files: what scans read, series by series.
#[derive(Clone)]
pub struct CacheView {
    pub(super) index: Rc<RefCell<ActiveIndex>>,
    pub(super) sealed: Option<Rc<RefCell<Cache>>>,
    pub(super) hot: Rc<RefCell<Cache>>,
}

impl CacheView {
    pub(crate) fn new() -> Self {
        Self::expecting(0)
    }

    /// An empty one that will probably have so many series.
    pub(super) fn expecting(series: usize) -> Self {
        Self {
            index: Rc::new(RefCell::new(ActiveIndex::expecting(series))),
            sealed: None,
            hot: Rc::new(RefCell::new(Cache::new())),
        }
    }

    /// Whether there are no rows at all.
    pub fn is_empty(&self) -> bool {
        self.hot.borrow().is_empty() && self.sealed.as_ref().is_none_or(|cache| cache.borrow().is_empty())
    }

    /// A span that holds all timestamps.
    pub fn time_range(&self) -> TimeRange {
        let hot = self.hot.borrow().time_range();
        match &self.sealed {
            None => hot,
            Some(sealed) => {
                let sealed = sealed.borrow().time_range();
                match (hot.is_empty(), sealed.is_empty()) {
                    (true, _) => sealed,
                    (_, true) => hot,
                    _ => TimeRange::new(hot.start.min(sealed.start), hot.end.max(sealed.end)),
                }
            }
        }
    }

    /// Active series in the order of their keys, as of now; some may have no rows (any more). Positions stay valid for
    /// the life of the view.
    pub async fn sorted(&self, pace: &Pace) -> Rc<Vec<SeriesPosition>> {
        sorted_positions(&self.index, pace).await
    }

    /// The series of one measurement out of [`sorted`](Self::sorted), in the order of their keys.
    pub fn of_measurement(&self, sorted: &[SeriesPosition], measurement: &[u8]) -> Vec<SeriesPosition> {
        let mut escaped = Vec::new();
        series_key::escape_measurement_into(&mut escaped, measurement);
        let index = self.index.borrow();
        // Between `m` and `m,…` other measurements (`m!`) may sort: the bare key stands alone.
        let bare = sorted.partition_point(|&at| index.key(at) < escaped.as_slice());
        let mut found = Vec::new();
        if sorted.get(bare).is_some_and(|&at| index.key(at) == escaped) {
            found.push(sorted[bare]);
        }
        escaped.push(b',');
        let start = sorted.partition_point(|&at| index.key(at) < escaped.as_slice());
        let length = sorted[start..].partition_point(|&at| index.key(at).starts_with(&escaped));
        found.extend_from_slice(&sorted[start..start + length]);
        found
    }

    /// Gives the canonical key of a series to `read`.
    pub fn with_key<T>(&self, position: SeriesPosition, read: impl FnOnce(&[u8]) -> T) -> T {
        read(self.index.borrow().key(position))
    }

    /// An active series by its key.
    pub fn find(&self, key: &[u8]) -> Option<SeriesPosition> {
        self.index.borrow().find(series_key::hash(key), key)
    }

    /// Rows of a series here, duplicates counted.
    pub fn row_count(&self, position: SeriesPosition) -> usize {
        let sealed = self.sealed.as_ref().map_or(0, |cache| cache.borrow().row_count(position));
        sealed + self.hot.borrow().row_count(position)
    }

    /// A part of the rows of a series in time order, merged; `None` when there are none. Gives way in between where many are
    /// out of order.
    pub async fn read(&self, position: SeriesPosition, part: Part<'_>, pace: &Pace) -> Option<Rows> {
        let part = Part { with_versions: part.with_versions || self.is_mixed(), ..part };
        let caches = || self.caches();
        let width = part.wanted.map_or(FIELDS_UNKNOWN, <[Vec<u8>]>::len);
        if self.row_count(position) <= rows_max(width)
            && !caches().any(|cache| cache.borrow().is_long_to_order(position))
        {
            return self.read_at_once(position, part);
        }
        // All begin before any gives way: what is deleted meanwhile is still read, of all of them.
        let begin = |cache: &Rc<RefCell<Cache>>| {
            let mut rows = ReusedRows::default();
            let walk = cache.borrow().begin_reading(&self.index.borrow(), position, part, &mut rows);
            walk.map(|walk| (cache.clone(), walk, rows))
        };
        let begun: Vec<_> = caches().filter_map(begin).collect();
        let mut all = Rows::default();
        for (cache, mut walk, mut rows) in begun {
            let mut own = Rows::default();
            loop {
                read_piece(&self.index, &cache, &mut walk, part, &mut rows, pace).await;
                if walk.is_at_end() {
                    break;
                }
                while let Some(piece) = rows.take_piece() {
                    join(&mut own, piece);
                }
            }
            join(&mut own, rows.into_rows());
            if all.is_empty() {
                all = own;
            } else {
                append_newer(&mut all, own, part);
            }
        }
        let all = in_order(all, pace).await;
        (!all.is_empty()).then_some(all)
    }

    pub(super) fn caches(&self) -> impl Iterator<Item = &Rc<RefCell<Cache>>> {
        self.sealed.iter().chain([&self.hot])
    }

    /// Divides the rows of a series within `time` by time, so that those of each span can be read together: first and last time,
    /// and how many times there are.
    pub async fn spans(
        &self,
        position: SeriesPosition,
        time: TimeRange,
        wanted: &[Vec<u8>],
        pace: &Pace,
    ) -> Vec<(i64, i64, usize)> {
        let mut survey = Survey::default();
        for cache in self.caches() {
            let Some(mut walk) = cache.borrow().begin_survey(position) else { continue };
            let mut before = survey.times.len();
            while cache.borrow().survey_on(&mut walk, time, &mut survey) {
                pace.spent(100 + SURVEYED_NS * (survey.times.len() - before) as u64).await;
                before = survey.times.len();
            }
        }
        let (wanted, mut fields, mut widest) = (wanted.iter().collect::<HashSet<_>>(), HashSet::new(), 0);
        for &shape in &survey.shapes {
            let shape = self.index.borrow().shapes()[shape as usize].clone();
            let mut width = 0;
            for field in shape.fields.iter().filter(|field| wanted.contains(&field.name)) {
                if !fields.contains(field) {
                    fields.insert(field.clone());
                }
                width += 1;
            }
            widest = widest.max(width);
            pace.spent(SURVEYED_FIELD_NS * shape.fields.len() as u64).await;
        }
        let times = sorted(survey.times, pace).await;
        let together = times.chunks(rows_together(fields.len(), widest));
        together.map(|times| (times[0], times[times.len() - 1], times.len())).collect()
    }

    /// Whether the sealed generation may have newer rows than the hot one.
    pub(super) fn is_mixed(&self) -> bool {
        let versions = |cache: &Rc<RefCell<Cache>>| cache.borrow().versions_kept();
        let sealed = self.sealed.as_ref().and_then(versions);
        sealed.zip(versions(&self.hot)).is_some_and(|(sealed, hot)| sealed.1 > hot.0)
    }

    pub(super) fn read_at_once(&self, position: SeriesPosition, part: Part<'_>) -> Option<Rows> {
        let index = self.index.borrow();
        let hot = self.hot.borrow().read(&index, position, part);
        let Some(sealed) = &self.sealed else { return hot };
        match (sealed.borrow().read(&index, position, part), hot) {
            (Some(mut rows), Some(hot)) => {
                append_newer(&mut rows, hot, part);
                rows.bring_to_order();
                Some(rows)
            }
            (sealed, hot) => sealed.or(hot),
        }
    }

    /// See [`Cache::time_of_first`].
    pub fn time_of_first(&self, position: SeriesPosition, time: TimeRange, rows: usize) -> Option<i64> {
        let of = |cache: &Rc<RefCell<Cache>>| cache.borrow().time_of_first(position, time, rows);
        self.sealed.iter().chain([&self.hot]).filter_map(of).min()
    }

    /// See [`newest`].
    pub fn newest(
        &self,
        position: SeriesPosition,
        time: TimeRange,
        wanted: &[Vec<u8>],
        rows: usize,
    ) -> Option<Newest> {
        let (index, hot) = (self.index.borrow(), self.hot.borrow());
        match &self.sealed {
            None => newest(&[&hot], &index, position, time, wanted, rows),
            Some(sealed) => newest(&[&sealed.borrow(), &hot], &index, position, time, wanted, rows),
        }
    }

    /// Fields of a measurement that rows in the cache were written with, with their types, sorted.
    pub fn fields_of(&self, measurement: &[u8]) -> Vec<(Vec<u8>, FieldType)> {
        let (hot, sealed) = (self.hot.borrow(), self.sealed.as_ref().map(|cache| cache.borrow()));
        self.index.borrow().fields_of(measurement, |shape| {
            hot.rows_of_shape(shape) + sealed.as_ref().map_or(0, |cache| cache.rows_of_shape(shape)) > 0
        })
    }

    /// Names of the measurements in the cache, each once. Some may have no rows (any more).
    pub fn measurements(&self) -> Vec<Vec<u8>> {
        let index = self.index.borrow();
        let mut names: Vec<Vec<u8>> = index.shapes().iter().map(|shape| shape.measurement.clone()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Takes the rows of a series within `time` out of both generations, with `before` only those of lesser versions.
    pub(crate) fn delete(&self, position: SeriesPosition, time: TimeRange, before: Option<Version>) {
        let index = self.index.borrow();
        if let Some(sealed) = &self.sealed {
            sealed.borrow_mut().delete(&index, position, time, before);
        }
        self.hot.borrow_mut().delete(&index, position, time, before);
    }

    /// The least version of the hot generation, or of both; `None` where versions do not decide.
    pub(super) fn version_min(&self, with_sealed: bool) -> Option<Version> {
        let sealed = self.sealed.as_ref().filter(|_| with_sealed);
        let kept = sealed.into_iter().chain([&self.hot]).filter_map(|cache| cache.borrow().versions_kept());
        kept.map(|(min, _)| min).min()
    }

    pub(crate) fn index(&self) -> &Rc<RefCell<ActiveIndex>> {
        &self.index
    }

    pub(crate) fn sealed(&self) -> Option<&Rc<RefCell<Cache>>> {
        self.sealed.as_ref()
    }

    /// What both generations hold.
    pub(crate) fn size(&self) -> CacheSize {
        let size_of = |cache: &RefCell<Cache>| {
            let cache = cache.borrow();
            (cache.rows(), cache.series(), cache.bytes())
        };
        let (rows, series, row_bytes) = size_of(&self.hot);
        let sealed = self.sealed.as_ref().map_or((0, 0, 0), |sealed| size_of(sealed));
        CacheSize {
            rows: rows + sealed.0,
            series: series + sealed.1,
            row_bytes: row_bytes + sealed.2,
            index_bytes: self.index.borrow().bytes(),
        }
    }
}

/// Adds rows that came later.
fn join(all: &mut Rows, later: Rows) {
    if all.is_empty() {
        *all = later;
    } else {
        all.append(&later);
    }
}

/// Puts rows of the hot generation behind those of the sealed one. Where versions were not asked for all of these are newer,
/// and only a generation whose rows were out of order may have them.
fn append_newer(rows: &mut Rows, mut newer: Rows, part: Part<'_>) {
    if !part.with_versions {
        [&mut *rows, &mut newer]
            .into_iter()
            .for_each(|rows| rows.forget_versions(&((0, 0)..(u64::MAX, u64::MAX))));
    }
    rows.append(&newer);
}
