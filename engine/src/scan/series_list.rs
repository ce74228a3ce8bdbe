//! Collects series and sorts them by tag set, within a memory limit.
//!
//! One pass over all series collects as many tag sets as fit in half of the scan's free budget. Whenever the
//! list outgrows that, its last quarter in scan order is evicted, and left to a later pass.

use std::cmp::Ordering;

use super::context::ReadContext;
use super::request::ScanRequest;
use super::source::{SeriesRef, SeriesRun};
use super::tag_set_key::{self, KEY_NS, KeyEncoder, KeyRef};
use super::tag_sets::{access_pattern, check_series_limit};
use crate::data::StringColumn;
use crate::disk::Disk;
use crate::error::Result;

/// The list may use `1 / BUDGET_DIVISOR` of the free budget, and its index pages `1 / PAGES_DIVISOR`.
const BUDGET_DIVISOR: usize = 2;
const PAGES_DIVISOR: usize = 8;

/// The index of a part, and of a series within it. A run has far fewer than 2^16 series.
type SeriesAt = (u32, u16);

/// Series in key order, each with the key of its tag set.
#[derive(Default)]
struct Part {
    series: SeriesRun,
    keys: StringColumn,
}

impl Part {
    fn bytes(&self) -> usize {
        self.series.bytes() + self.keys.size() + 2 * size_of::<KeyRef<SeriesAt>>() * self.keys.len()
    }

    /// Moves the series of the wanted tag sets to `self`, and leaves `from` empty.
    fn take_from(&mut self, from: &mut Self, is_wanted: impl Fn(&[u8]) -> bool) {
        if self.keys.is_empty() && from.keys.iter().all(&is_wanted) {
            *self = Self { series: from.series.take(), keys: from.keys.clone() };
        } else {
            for (at, key) in from.keys.iter().enumerate().filter(|(_, key)| is_wanted(key)) {
                let series = from.series.get(at);
                self.series.push(series.key, series.locations.iter().cloned());
                self.keys.push(key);
            }
            self.series = self.series.take();
        }
        from.keys.clear();
    }
}

/// The series of consecutive tag sets, by tag set in scan order, and then by key.
#[derive(Default)]
pub(super) struct SeriesList {
    parts: Vec<Part>,
    order: Vec<KeyRef<SeriesAt>>,
    /// The last tag set of this pass, if later ones may have been left out.
    pub last: Option<Vec<u8>>,
    /// True if that tag set is too large to be listed.
    pub omits_last: bool,
    bytes: usize,
    pub reserved_bytes: u64,
}

impl SeriesList {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    #[inline]
    pub(super) fn series(&self, at: usize) -> SeriesRef<'_> {
        let (part, at) = self.order[at].at;
        self.parts[part as usize].series.get(at.into())
    }

    /// Returns the key of a series' tag set.
    #[inline]
    pub(super) fn key(&self, at: usize) -> &[u8] {
        key_of(&self.parts, self.order[at].at)
    }

    /// Returns the end of the tag set that includes the series `at`.
    pub(super) fn tag_set_end(&self, at: usize) -> usize {
        let is_same = |other: &KeyRef<_>| self.order[at].compare(other, |at| key_of(&self.parts, at)).is_eq();
        at + if self.order.get(at + 1).is_some_and(is_same) {
            self.order[at..].partition_point(is_same)
        } else {
            1
        }
    }

    /// Collects the first tag sets that follow `after`.
    pub(super) async fn collect<D: Disk>(
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        after: Option<&[u8]>,
    ) -> Result<Self> {
        let ReadContext { sources, budget, descending, .. } = *context;
        let mut stream = sources.series(request.series.as_ref(), access_pattern(request)).await?;
        let (bytes_max, mut pages_left) =
            (budget.free() as usize / BUDGET_DIVISOR, budget.free() as usize / PAGES_DIVISOR);
        let (mut list, mut run, mut count) = (Self::default(), Part::default(), 0);
        let mut encoder = KeyEncoder::new(&request.dimensions);
        while stream.next_run(sources, bytes_max / 4, &mut run.series).await? {
            count += run.series.len() as u64;
            check_series_limit(count, request.series_max)?;
            run.series.fit_pages(&mut pages_left);
            (0..run.series.len()).for_each(|at| run.keys.push(encoder.encode(run.series.get(at).key)));
            sources.yield_budget.consume(encoder.cost_ns() * run.keys.len() as u64).await;
            list.add(&mut run, after, descending);
            while list.bytes > bytes_max {
                list.evict(context).await;
            }
            budget.resize(&mut list.reserved_bytes, list.bytes as u64)?;
        }
        list.sort(context).await;
        Ok(list)
    }

    fn add(&mut self, run: &mut Part, after: Option<&[u8]>, descending: bool) {
        let compare = |a: &[u8], b: &[u8]| if descending { b.cmp(a) } else { a.cmp(b) };
        let excluded = if self.omits_last { Ordering::Equal } else { Ordering::Greater };
        // Small parts are joined, so that their fixed size does not matter.
        let mut part = self.parts.pop_if(|last| last.keys.len() < 16).unwrap_or_default();
        self.bytes -= part.bytes();
        part.take_from(run, |key| {
            after.is_none_or(|after| compare(key, after).is_gt())
                && self.last.as_ref().is_none_or(|last| compare(key, last) < excluded)
        });
        self.bytes += part.bytes();
        self.parts.push(part);
    }

    async fn sort<D: Disk>(&mut self, context: &ReadContext<'_, D>) {
        let yield_budget = &context.sources.yield_budget;
        self.order = Vec::with_capacity(self.parts.iter().map(|part| part.keys.len()).sum());
        for (part, number) in self.parts.iter().zip(0..) {
            self.order.extend(part.keys.iter().zip(0..).map(|(key, at)| KeyRef::new(key, (number, at))));
            yield_budget.consume(KEY_NS / 8 * part.keys.len() as u64).await;
        }
        tag_set_key::sort(&mut self.order, |at| key_of(&self.parts, at), context.descending, yield_budget)
            .await;
    }

    /// Evicts at least one tag set.
    async fn evict<D: Disk>(&mut self, context: &ReadContext<'_, D>) {
        self.sort(context).await;
        let cut = self.len() * 3 / 4;
        let kept = self.order[..cut].partition_point(|other| key_of(&self.parts, other.at) != self.key(cut));
        self.omits_last = self.tag_set_end(0) == self.len();
        self.last = Some(self.key(kept.saturating_sub(1)).to_vec());
        (self.bytes, self.order) = (0, Vec::new());
        for mut part in std::mem::take(&mut self.parts) {
            context.sources.yield_budget.consume(KEY_NS * part.keys.len() as u64).await;
            self.add(&mut part, None, context.descending);
        }
    }
}

#[inline]
fn key_of(parts: &[Part], (part, at): SeriesAt) -> &[u8] {
    parts[part as usize].keys.get(at.into())
}
