//! Adds what a write cache contains to the result of a schema query. Its tag catalog also lists series that
//! have been deleted or written to a file, so a name counts only if one of its series has rows.

use std::cell::RefCell;

use tidemark_model::series_key;

use super::listing::{Listing, NAME_NS, Step};
use super::reader::{OPEN_NS, SchemaReader};
use crate::error::Result;
use crate::index::active::SeriesIndex;
use crate::index::catalog::{Facet, TagCatalog, TermCursor, TermId, TermIndex};
use crate::index::prefixes::ANY_PREFIX;
use crate::index::tag_filter::MatchCost;
use crate::scan::request::SchemaQueryKind;
use crate::shard::CacheView;

/// Approximate cost in nanoseconds of checking whether a series has rows.
const ROW_COUNT_NS: u64 = 20;

/// Reading the tags of one key takes about as long as passing over this many series of an index.
const TERMS_PER_KEY: usize = 16;

/// Which of a term's series satisfy the filter.
enum Selection {
    /// There is no filter, or it tests only the term.
    All,
    /// These, in ascending order.
    Listed(Vec<SeriesIndex>),
    ByKey,
}

pub(super) struct CacheReader<'a> {
    query: &'a SchemaReader<'a>,
    cache: &'a CacheView,
    catalog: TagCatalog<'a>,
    match_cost: MatchCost,
}

impl<'a> CacheReader<'a> {
    pub(super) async fn add_all(
        query: &'a SchemaReader<'a>,
        cache: &'a CacheView,
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let catalog = cache.catalog(query.yield_budget).await;
        let reader = Self { query, cache, catalog, match_cost: query.matcher.cost() };
        if let Some(names) = &query.named {
            for name in names {
                query.yield_budget.consume(NAME_NS).await;
                if let Some(measurement) = reader.catalog.find_measurement(name) {
                    reader.add_measurement(measurement, name, listing).await?;
                }
            }
            return Ok(());
        }
        let mut names =
            TermCursor::new(reader.catalog.measurements(), &query.name_prefixes, query.yield_budget).await;
        while let Some((measurement, name)) = names.next().filter(|(_, name)| !listing.ends_before(name)) {
            reader.add_measurement(measurement, name, listing).await?;
        }
        Ok(())
    }

    async fn add_measurement(
        &self,
        measurement: TermId,
        name: &[u8],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let SchemaReader { request, matcher, filter, yield_budget, .. } = self.query;
        self.match_cost.charge(yield_budget, NAME_NS).await;
        if !matcher.may_match_in(name) || listing.is_done_with(name) {
            return Ok(());
        }
        yield_budget.consume(OPEN_NS).await;
        if matches!(
            request.kind,
            SchemaQueryKind::Series | SchemaQueryKind::ValueSeries | SchemaQueryKind::TopSeries { .. }
        ) {
            return self
                .add_series(&self.catalog.sorted_candidates(name, matcher).await, name, listing)
                .await;
        }
        let (all, mut selection) = (self.catalog.measurements(), Selection::All);
        if filter.is_some() && self.query.value_prefixes.is_none() {
            let count = all.borrow().series(measurement).len();
            let exact = match request.kind {
                // One series is enough.
                SchemaQueryKind::Measurements => None,
                _ => self.catalog.exact_matches(measurement, matcher).await,
            };
            selection = match exact {
                Some(matches) if matches.len() > count / TERMS_PER_KEY => Selection::Listed(matches),
                Some(matches) => return self.add_series(&matches, name, listing).await,
                None => match self.catalog.candidates(measurement, matcher).await {
                    Some(candidates) => return self.add_series(&candidates, name, listing).await,
                    None => Selection::ByKey,
                },
            };
        }
        let is_added = match request.kind {
            SchemaQueryKind::Measurements => {
                return self
                    .find_match(all, measurement, &selection)
                    .await
                    .map_or(Ok(()), |_| listing.add_measurement(name));
            }
            SchemaQueryKind::Schema | SchemaQueryKind::StoredSchema => {
                self.add_schema(measurement, name, &selection, listing).await?
            }
            _ => self.add_tag_values(measurement, name, &selection, listing).await?,
        };
        if is_added {
            return Ok(());
        }
        let candidates = self.catalog.candidates(measurement, matcher).await;
        let series = candidates.unwrap_or_else(|| all.borrow().series(measurement).to_vec());
        self.add_series(&series, name, listing).await
    }

    /// Returns false if the catalog has no index of the tag keys.
    async fn add_schema(
        &self,
        measurement: TermId,
        name: &[u8],
        selection: &Selection,
        listing: &mut Listing<'_>,
    ) -> Result<bool> {
        let Some(terms) = self.catalog.index_by(measurement, Facet::TagKeys).await else { return Ok(false) };
        let (mut lists, mut has_series) =
            (TermCursor::new(&terms, ANY_PREFIX, self.query.yield_budget).await, false);
        while let Some((term, _)) = lists.next() {
            if let Some(series) = self.find_match(&terms, term, selection).await {
                self.cache.with_key(series, |key| listing.add_series(key))?;
                self.query.yield_budget.consume(OPEN_NS).await;
                has_series = true;
            }
        }
        if has_series {
            self.add_fields(name, listing).await?;
        }
        Ok(true)
    }

    /// Returns false if the catalog has no index for one of the listed tags.
    async fn add_tag_values(
        &self,
        measurement: TermId,
        name: &[u8],
        selection: &Selection,
        listing: &mut Listing<'_>,
    ) -> Result<bool> {
        let prefixes = self.query.value_prefixes.as_deref().unwrap_or(ANY_PREFIX);
        for at in 0..listing.tag_keys.len() {
            let (key, mut remaining) = (listing.tag_keys[at], listing.limit);
            let Some(terms) = self.catalog.index_by(measurement, Facet::TagValue(key.to_vec())).await else {
                return Ok(false);
            };
            let mut values = TermCursor::new(&terms, prefixes, self.query.yield_budget).await;
            while remaining > 0
                && let Some((term, value)) = values.next()
            {
                self.match_cost.charge(self.query.yield_budget, NAME_NS).await;
                if !value.is_empty()
                    && self.query.may_list(key, value)
                    && self.find_match(&terms, term, selection).await.is_some()
                {
                    listing.add_tag_value(name, at, value)?;
                    remaining -= 1;
                }
            }
        }
        Ok(true)
    }

    /// Returns a matching series of a term. It starts with the newest, which are the likeliest to have rows.
    async fn find_match(
        &self,
        terms: &RefCell<TermIndex>,
        term: TermId,
        selection: &Selection,
    ) -> Option<SeriesIndex> {
        let count = terms.borrow().series(term).len();
        for at in (0..count).rev() {
            let series = terms.borrow().series(term)[at];
            self.query.yield_budget.consume(ROW_COUNT_NS).await;
            let is_match = match selection {
                Selection::All => self.has_rows(series),
                Selection::Listed(matches) => matches.binary_search(&series).is_ok() && self.has_rows(series),
                Selection::ByKey => self.is_match(series).await,
            };
            if is_match {
                return Some(series);
            }
        }
        None
    }

    /// Returns whether a series has rows that the query does not hide.
    fn has_rows(&self, series: SeriesIndex) -> bool {
        match self.query.request.kind.hides_markers() {
            true => self.cache.has_values(series),
            false => self.cache.row_count(series) > 0,
        }
    }

    /// Returns whether a series has rows and satisfies the filter.
    async fn is_match(&self, series: SeriesIndex) -> bool {
        self.query.yield_budget.consume(ROW_COUNT_NS).await;
        let has_rows = self.has_rows(series);
        if !has_rows || self.query.filter.is_none() {
            return has_rows;
        }
        self.match_cost.charge(self.query.yield_budget, NAME_NS).await;
        self.cache.with_key(series, |key| self.query.matcher.matches_key(key))
    }

    /// Adds what the query lists of those `candidates` that match. To list series, they must be in key order.
    async fn add_series(
        &self,
        mut candidates: &[SeriesIndex],
        name: &[u8],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let is_schema = self.query.request.kind.is_schema();
        let (mut count, mut previous) = (0, Vec::new());
        while count < listing.series_needed()
            && let Some((&series, rest)) = candidates.split_first()
        {
            self.cache.prefetch(candidates);
            candidates = rest;
            match self.cache.with_key(series, |key| listing.step_at(key)) {
                Step::Visit => {}
                Step::SkipTo(target) => {
                    let skipped = rest.partition_point(|&at| self.cache.with_key(at, |key| *key < *target));
                    candidates = &rest[skipped..];
                    self.query.yield_budget.consume(OPEN_NS).await;
                    continue;
                }
                Step::Stop => break,
            }
            if !self.is_match(series).await {
                continue;
            }
            count += 1;
            self.cache.with_key(series, |key| {
                if is_schema {
                    // Neighbors usually have the same tag keys, and comparing them is cheaper than lookups.
                    let tag_keys = || series_key::tags(key).map(|(tag, _)| tag);
                    if tag_keys().eq(previous.iter().map(Vec::as_slice)) {
                        return Ok(());
                    }
                    previous = tag_keys().map(Vec::<u8>::from).collect();
                }
                listing.add_series(key)
            })?;
            self.query.yield_budget.consume(2 * NAME_NS).await;
        }
        if is_schema && count > 0 {
            self.add_fields(name, listing).await?;
        }
        Ok(())
    }

    async fn add_fields(&self, name: &[u8], listing: &mut Listing<'_>) -> Result<()> {
        for (field, field_type) in self.cache.fields_of(name) {
            listing.add_name(name, (&field, Some(field_type)))?;
            self.query.yield_budget.consume(NAME_NS).await;
        }
        Ok(())
    }
}
