//! Reads series keys or tag values from all cores as one sorted stream without duplicates.
//!
//! A listing is first requested whole, which takes one round trip and lets the cores reuse earlier results.
//! If it is too large for that, it is read in [pages](tidemark_engine::scan::page). An item that exists all
//! the while appears exactly once. One that is written or deleted meanwhile may or may not appear.

use tidemark_engine::scan::page::{Item, ItemKind, ItemOrder, PageReply, PageRequest};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply, SeriesOrder};
use tidemark_engine::task::sort::{drop_gradually, sorted, union};
use tidemark_memory::{QueryAccount, Reservation};

use super::context::{ROW_NS, ShowContext};
use super::schema::{self, Condition, MeasurementFilter, unexpected_reply};
use crate::error::{QueryError, Result, bail};
use crate::source::{DataSource, PolicyName};

/// The parts of a query's memory limit for a whole listing, and for a page. A page exists up to three times
/// while it is received.
const WHOLE_DIVISOR: u64 = 3;
const PAGE_DIVISOR: u64 = 8;

/// The most that one core returns. Encoding that for another node takes a few milliseconds without yielding.
const REPLY_BYTES_MAX: u64 = 16 << 20;

/// An item is in two lists while they are merged.
const ITEM_BYTES: usize = 2 * size_of::<Item>();

/// Approximate cost in nanoseconds of moving an item from a reply.
const MOVE_NS: u64 = 50;

pub(super) struct Listing<'a, S> {
    source: &'a S,
    context: &'a ShowContext<'a>,
    kind: ItemKind,
    /// The listing is the union of their results.
    queries: Vec<(PolicyName, SchemaQuery)>,
    /// The current page. A whole listing is its only page.
    items: Vec<Item>,
    /// Where the current page and the next one start.
    from: Vec<u8>,
    next: Option<Vec<u8>>,
    /// The index of the next item.
    at: usize,
    /// How many replies are expected to share the next page.
    reply_count: u64,
    bytes: u64,
    charge: Reservation<QueryAccount>,
}

impl<'a, S: DataSource> Listing<'a, S> {
    /// Starts a listing for the series in `scope` that match `condition`. If `count_max` is not 0, it may
    /// omit all but that many series, or that many tag values of each measurement.
    pub(super) async fn open(
        source: &'a S,
        context: &'a ShowContext<'a>,
        scope: &[(PolicyName, MeasurementFilter)],
        condition: &Condition,
        kind: ItemKind,
        count_max: u64,
    ) -> Result<Self> {
        let whole_kind = match &kind {
            ItemKind::Series(ItemOrder::Tags) if count_max > 0 => {
                SchemaQueryKind::TopSeries { order: SeriesOrder::Tags, rows: None }
            }
            ItemKind::Series(_) => SchemaQueryKind::Series,
            ItemKind::TagValues { keys, .. } => SchemaQueryKind::TagValues { keys: keys.clone() },
        };
        let mut queries = Vec::new();
        for (policy, names) in scope {
            let of_policy =
                schema::queries(source, policy, names, condition, &whole_kind, count_max, context).await?;
            queries.extend(of_policy.into_iter().map(|query| (policy.clone(), query)));
        }
        let mut listing = Self::new(source, context, kind, queries);
        let has_pages = source.supports_listing_pages();
        match listing.read_whole(has_pages).await {
            Err(QueryError::MemoryLimitExceeded { .. }) if has_pages => listing.read_first_page().await?,
            result => result?,
        }
        Ok(listing)
    }

    /// Returns a listing that has read nothing yet.
    pub(super) fn new(
        source: &'a S,
        context: &'a ShowContext<'a>,
        kind: ItemKind,
        queries: Vec<(PolicyName, SchemaQuery)>,
    ) -> Self {
        let (items, from, next, at, reply_count, bytes) = Default::default();
        let charge = source.charge();
        Self { source, context, kind, queries, items, from, next, at, reply_count, bytes, charge }
    }

    pub(super) async fn read_first_page(&mut self) -> Result<()> {
        let shards = self.queries.iter().map(|(policy, query)| self.source.shard_count(policy, query.time));
        self.reply_count = shards.sum();
        Box::pin(self.read_page(Vec::new())).await
    }

    pub(super) async fn next(&mut self) -> Result<Option<&[u8]>> {
        while self.at == self.items.len() {
            let Some(next) = self.next.take() else { return Ok(None) };
            Box::pin(self.read_page(next)).await?;
        }
        self.context.yield_budget.consume(ROW_NS).await;
        self.at += 1;
        Ok(Some(&self.items[self.at - 1].bytes))
    }

    /// Returns the rest of the next item if it starts with `prefix`. Otherwise that item remains the next.
    pub(super) async fn next_with_prefix(&mut self, prefix: &[u8]) -> Result<Option<&[u8]>> {
        if self.next().await?.is_none() {
            return Ok(None);
        }
        let rest = self.items[self.at - 1].bytes.strip_prefix(prefix);
        self.at -= usize::from(rest.is_none());
        Ok(rest)
    }

    /// Skips the items that are less than `target`, which must be above all that were returned.
    pub(super) async fn skip_to(&mut self, target: &[u8]) -> Result<()> {
        match self.kind.order().compare(target, &self.from).is_lt() {
            true => Ok(()),
            false => self.seek(target.to_vec()).await,
        }
    }

    /// Continues at the first item that is at least `target`, which may have been returned before.
    pub(super) async fn seek(&mut self, target: Vec<u8>) -> Result<()> {
        let is_below = |bound: &Vec<u8>| self.kind.order().compare(&target, bound).is_lt();
        if is_below(&self.from) || !self.next.as_ref().is_none_or(is_below) {
            return Box::pin(self.read_page(target)).await;
        }
        self.at = self.count_below(&target);
        Ok(())
    }

    /// Returns the number of remaining items.
    pub(super) async fn count(mut self) -> Result<u64> {
        let mut count = self.items.len() - self.at;
        while let Some(next) = self.next.take() {
            Box::pin(self.read_page(next)).await?;
            count += self.items.len();
        }
        self.close().await;
        Ok(count as u64)
    }

    /// Frees the items without blocking the core.
    pub(super) async fn close(self) {
        drop_gradually(self.items, self.context.yield_budget).await;
    }

    /// Reads all items. If there are pages to fall back on, fails long before the query's limit.
    async fn read_whole(&mut self, has_pages: bool) -> Result<()> {
        let max = self.context.budget_bytes / WHOLE_DIVISOR;
        for at in 0..self.queries.len() {
            if has_pages {
                self.queries[at].1.budget_bytes = self.charge.account().scan_target().min(max);
            }
            for reply in self.send(at).await? {
                match reply {
                    SchemaQueryReply::Series(keys) => self.merge(keys, |_, key| key).await?,
                    SchemaQueryReply::TagValues(values) => {
                        self.merge(values, |kind, (name, key, value)| {
                            kind.tag_value_item(&name, &key, &value)
                        })
                        .await?
                    }
                    _ => return unexpected_reply(),
                }
                if has_pages && self.bytes > max {
                    return Err(QueryError::MemoryLimitExceeded { requested: self.bytes, max });
                }
            }
        }
        Ok(())
    }

    /// Replaces the current page. The new one ends where the first of the replies does.
    async fn read_page(&mut self, from: Vec<u8>) -> Result<()> {
        let (order, ShowContext { budget_bytes, yield_budget, .. }) = (self.kind.order(), *self.context);
        drop_gradually(std::mem::take(&mut self.items), yield_budget).await;
        self.charge.cover(0)?;
        let bytes_max = (budget_bytes / PAGE_DIVISOR / self.reply_count.max(1)).min(REPLY_BYTES_MAX);
        (self.from, self.next, self.at, self.bytes, self.reply_count) = (from, None, 0, 0, 0);
        for at in 0..self.queries.len() {
            let request = PageRequest { kind: self.kind.clone(), from: self.from.clone(), bytes_max };
            let query = &mut self.queries[at].1;
            (query.kind, query.limit, query.budget_bytes) = (SchemaQueryKind::Page(request), 0, budget_bytes);
            for reply in self.send(at).await? {
                let SchemaQueryReply::Page(PageReply { items, next }) = reply else {
                    return unexpected_reply();
                };
                self.reply_count += u64::from(!items.is_empty() || next.is_some());
                self.next = self.next.take().into_iter().chain(next).min_by(|a, b| order.compare(a, b));
                self.merge(items, |_, item| item).await?;
            }
        }
        if let Some(next) = &self.next {
            if order.compare(next, &self.from).is_le() {
                bail!("BUG: a page of a listing does not end after its start");
            }
            let count = self.count_below(next);
            drop_gradually(self.items.drain(count..), yield_budget).await;
        }
        Ok(())
    }

    /// Sends one of the queries. The listing takes over the charge for the replies as it merges them.
    async fn send(&self, at: usize) -> Result<Vec<SchemaQueryReply>> {
        let (policy, query) = &self.queries[at];
        let replies = self.source.query_schema(policy, query).await?;
        self.source.release_last_replies();
        Ok(replies)
    }

    async fn merge<T>(&mut self, reply: Vec<T>, to_item: impl Fn(&ItemKind, T) -> Vec<u8>) -> Result<()> {
        let (mut items, yield_budget) = (Vec::with_capacity(reply.len()), self.context.yield_budget);
        for entry in reply {
            let bytes = to_item(&self.kind, entry);
            self.bytes += (ITEM_BYTES + bytes.len()) as u64;
            items.push(Item { bytes, order: self.kind.order() });
            yield_budget.consume(MOVE_NS).await;
        }
        self.charge.cover(self.bytes)?;
        let items = sorted(items, yield_budget).await;
        self.items = union(std::mem::take(&mut self.items), items, yield_budget).await;
        Ok(())
    }

    fn count_below(&self, bound: &[u8]) -> usize {
        self.items.partition_point(|item| item.order.compare(&item.bytes, bound).is_lt())
    }
}
