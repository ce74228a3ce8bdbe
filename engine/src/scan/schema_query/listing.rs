//! The result of a schema query while it is collected. It is a set, so neither the order of the sources nor
//! repetition changes it.
//!
//! An *item* is a group, a class and a text. A limit keeps the smallest items of each group.
//!
//! | Query | Group | Class | Text |
//! |---|---|---|---|
//! | Measurements, series | Empty | 0 | The name or key |
//! | Tag values | The measurement | The index of the tag key | The value |
//! | Schema | The measurement | The field type, or `TAG_KEY` | The name |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use tidemark_model::varint::{put_prefixed, take_prefixed};
use tidemark_model::{FieldType, MARKER_FIELD, series_key};

use crate::error::Result;
use crate::scan::budget::Budget;
use crate::scan::page::ItemOrder;
use crate::scan::request::{MeasurementSchema, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use crate::scan::top_series::TopSeries;
use crate::task::{YieldBudget, sorted};
use crate::tsm::SchemaName;

/// Approximate cost in nanoseconds of adding a name to a set.
pub(super) const NAME_NS: u64 = 200;

/// Memory overhead of an item or group, in addition to its strings.
const ITEM_BYTES: usize = 64;

/// An item starts with its group's number and its class, both big-endian so that they sort as bytes.
const GROUP_BYTES: usize = size_of::<u32>();
const HEADER_BYTES: usize = GROUP_BYTES + size_of::<u32>();

/// The class of tag keys. It is no field type.
const TAG_KEY: u8 = u8::MAX;

pub(super) struct Listing<'a> {
    request: &'a SchemaQuery,
    /// The sorted tag keys whose values are listed.
    pub tag_keys: Vec<&'a [u8]>,
    /// The most items of one group.
    pub limit: usize,
    groups: BTreeMap<Vec<u8>, Group>,
    /// The number of items in each group.
    item_counts: Vec<usize>,
    /// The group that was looked up last. Items arrive group by group, and names share long prefixes.
    recent_group: Option<Group>,
    recent_name: Vec<u8>,
    /// One set for all groups, because most have only a few items.
    items: BTreeSet<Vec<u8>>,
    /// Takes the place of the items if series are selected in another order than that of their keys.
    top: Option<TopSeries<'a>>,
    /// The item that is being looked up.
    probe: Vec<u8>,
    budget: &'a Budget,
    reserved_bytes: u64,
}

/// What to do with a key while reading a measurement's series in key order.
pub(super) enum Step {
    Visit,
    /// No key from this one up to the given one, exclusive, can change the result.
    SkipTo(Vec<u8>),
    Stop,
}

#[derive(Clone, Copy)]
struct Group {
    number: u32,
}

impl<'a> Listing<'a> {
    pub(super) fn new(request: &'a SchemaQuery, budget: &'a Budget) -> Result<Self> {
        let (mut limit, mut tag_keys, mut top) = (limit_of(request), Vec::new(), None);
        match &request.kind {
            SchemaQueryKind::Schema | SchemaQueryKind::StoredSchema => limit = usize::MAX,
            SchemaQueryKind::TagValues { keys } => {
                tag_keys.extend(BTreeSet::from_iter(keys.iter().map(Vec::as_slice)))
            }
            SchemaQueryKind::TopSeries { order, rows } => {
                top = Some(TopSeries::new(order, rows.as_ref(), limit, budget)?)
            }
            _ => {}
        }
        let (groups, item_counts, recent_group, recent_name, items, probe) = Default::default();
        Ok(Self {
            request,
            tag_keys,
            limit,
            groups,
            item_counts,
            recent_group,
            recent_name,
            items,
            top,
            probe,
            budget,
            reserved_bytes: 0,
        })
    }

    pub(super) fn texts(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.items.iter().map(|item| &item[HEADER_BYTES..])
    }

    /// Returns how many of a measurement's matching series, in key order, can change the result.
    pub(super) fn series_needed(&self) -> usize {
        match self.request.kind {
            SchemaQueryKind::Measurements => 1,
            SchemaQueryKind::Series | SchemaQueryKind::ValueSeries => self.limit,
            _ => usize::MAX,
        }
    }

    /// Skips the keys beyond the limit of a listing in the order of tags, which is close to key order.
    pub(super) fn step_at(&self, key: &[u8]) -> Step {
        match self.top.as_ref().and_then(TopSeries::last_if_full) {
            Some(last) if ItemOrder::Tags.compare(key, last).is_gt() => {
                ItemOrder::Tags.skip_past_end(key, last).map_or(Step::Stop, Step::SkipTo)
            }
            _ => Step::Visit,
        }
    }

    /// Returns whether no series of the measurement can change the result.
    pub(super) fn is_done_with(&mut self, measurement: &[u8]) -> bool {
        match self.request.kind {
            SchemaQueryKind::Measurements => !self.lacks(b"", 0, measurement),
            SchemaQueryKind::Series | SchemaQueryKind::ValueSeries => {
                self.last_if_full().is_some_and(|last| *last < *series_key::escape_measurement(measurement))
            }
            _ => self.ends_before(measurement),
        }
    }

    /// Returns whether neither this measurement nor any with a greater name can change the result.
    pub(super) fn ends_before(&self, measurement: &[u8]) -> bool {
        match self.request.kind {
            SchemaQueryKind::Measurements => self.last_if_full().is_some_and(|last| last < measurement),
            _ => self.top.as_ref().is_some_and(|top| top.is_complete_before(measurement)),
        }
    }

    /// Returns the last text of a result with a single group, if it has reached the limit.
    fn last_if_full(&self) -> Option<&[u8]> {
        self.items.last().filter(|_| self.items.len() >= self.limit).map(|item| &item[HEADER_BYTES..])
    }

    pub(super) fn add_measurement(&mut self, name: &[u8]) -> Result<()> {
        self.add(b"", 0, name)
    }

    pub(super) fn lacks_name(&mut self, measurement: &[u8], (name, field_type): SchemaName<'_>) -> bool {
        !self.hides((name, field_type)) && self.lacks(measurement, class_of_name(field_type), name)
    }

    pub(super) fn add_name(&mut self, measurement: &[u8], (name, field_type): SchemaName<'_>) -> Result<()> {
        if self.hides((name, field_type)) {
            return Ok(());
        }
        self.add(measurement, class_of_name(field_type), name)
    }

    /// Returns whether a name is that of the marker field, and the query hides it.
    pub(super) fn hides(&self, (name, field_type): SchemaName<'_>) -> bool {
        name == MARKER_FIELD && field_type.is_some() && self.request.kind.hides_markers()
    }

    /// Returns false if the key of a series is known to add nothing.
    pub(super) fn may_lack_series(&mut self, measurement: &[u8], key: &[u8]) -> bool {
        if self.request.kind.is_schema() {
            return series_key::tags(key).any(|(tag, _)| self.lacks_name(measurement, (&tag, None)));
        }
        self.top.as_ref().is_none_or(|top| top.place_of(key).is_some())
    }

    /// Adds a value of `self.tag_keys[key]`.
    pub(super) fn add_tag_value(&mut self, measurement: &[u8], key: usize, value: &[u8]) -> Result<()> {
        self.add(measurement, key as u32, value)
    }

    /// Adds what the query lists of a matching series key.
    pub(super) fn add_series(&mut self, key: &[u8]) -> Result<()> {
        if let Some(top) = &mut self.top {
            return top.offer(key.to_vec());
        }
        let measurement = series_key::measurement(key);
        match self.request.kind {
            SchemaQueryKind::Measurements => self.add_measurement(&measurement),
            SchemaQueryKind::Schema | SchemaQueryKind::StoredSchema => {
                series_key::tags(key).try_for_each(|(tag, _)| self.add_name(&measurement, (&tag, None)))
            }
            SchemaQueryKind::TagValues { .. } => series_key::tags(key).try_for_each(|(tag, value)| {
                let at = self.tag_keys.binary_search(&&*tag);
                at.map_or(Ok(()), |at| self.add_tag_value(&measurement, at, &value))
            }),
            _ => self.add(b"", 0, key),
        }
    }

    fn find_group(&mut self, name: &[u8]) -> Option<Group> {
        if self.recent_group.is_none() || self.recent_name != name {
            self.recent_group = self.groups.get(name).copied();
            name.clone_into(&mut self.recent_name);
        }
        self.recent_group
    }

    /// Returns whether adding an item would change the result, and leaves the item in `probe` and its group
    /// in `recent_group`.
    fn lacks(&mut self, group: &[u8], class: u32, text: &[u8]) -> bool {
        let group = self.find_group(group);
        self.probe.clear();
        self.probe.extend(group.map_or(self.groups.len() as u32, |group| group.number).to_be_bytes());
        self.probe.extend(class.to_be_bytes());
        self.probe.extend_from_slice(text);
        group.is_none_or(|group| {
            (self.items.last() < Some(&self.probe) || !self.items.contains(&self.probe))
                && (self.item_counts[group.number as usize] < self.limit
                    || group.items(&self.items).next_back() > Some(&self.probe))
        })
    }

    fn add(&mut self, name: &[u8], class: u32, text: &[u8]) -> Result<()> {
        if !self.lacks(name, class, text) {
            return Ok(());
        }
        // The reply repeats the measurement and the tag key for each value.
        let repeated = |class: u32| self.tag_keys.get(class as usize).map_or(0, |key| name.len() + key.len());
        let item_bytes =
            |item: &[u8]| (ITEM_BYTES + repeated(class_of(item)) + item.len() - HEADER_BYTES) as u64;
        let mut bytes = self.reserved_bytes + item_bytes(&self.probe);
        self.items.insert(self.probe.clone());
        match self.recent_group {
            Some(Group { number }) if self.item_counts[number as usize] < self.limit => {
                self.item_counts[number as usize] += 1
            }
            Some(group) => {
                if let Some(last) = group.items(&self.items).next_back().cloned() {
                    self.items.remove(&last);
                    bytes -= item_bytes(&last);
                }
            }
            None => {
                self.groups.insert(name.to_vec(), Group { number: self.groups.len() as u32 });
                self.item_counts.push(1);
                bytes += (ITEM_BYTES + name.len()) as u64;
            }
        }
        self.budget.resize(&mut self.reserved_bytes, bytes)
    }

    /// Encodes the result for [`load`](Self::load). Returns `None` if it is too large.
    pub(super) async fn save(&self, bytes_max: usize, yield_budget: &YieldBudget) -> Option<Vec<u8>> {
        if self.items.len() * HEADER_BYTES > bytes_max {
            return None;
        }
        let top = self.top.iter().flat_map(TopSeries::keys).map(|key| (&[][..], key));
        let items = self.groups.iter().flat_map(|(name, group)| {
            group.items(&self.items).map(move |item| (name.as_slice(), &item[GROUP_BYTES..]))
        });
        let (mut bytes, mut charge) = (Vec::new(), self.budget.charge());
        for (group, item) in top.chain(items) {
            put_prefixed(&mut bytes, group);
            put_prefixed(&mut bytes, item);
            if bytes.len() > bytes_max || !self.budget.can_spare(bytes.capacity() as u64) {
                return None;
            }
            charge.cover(bytes.capacity() as u64).ok()?;
            yield_budget.consume(NAME_NS).await;
        }
        Some(bytes)
    }

    /// Adds the saved result of an equal request.
    pub(super) async fn load(&mut self, mut bytes: &[u8], yield_budget: &YieldBudget) -> Result<()> {
        while let Some((group, item)) = take_prefixed(&mut bytes).zip(take_prefixed(&mut bytes)) {
            match item.split_first_chunk().filter(|_| self.top.is_none()) {
                Some((class, text)) => self.add(group, u32::from_be_bytes(*class), text)?,
                None => self.add_series(item)?,
            }
            yield_budget.consume(2 * NAME_NS).await;
        }
        Ok(())
    }

    pub(super) async fn into_reply(mut self, yield_budget: &YieldBudget) -> SchemaQueryReply {
        if let Some(top) = self.top.take() {
            return SchemaQueryReply::Series(top.into_keys());
        }
        let mut reply = match self.request.kind {
            SchemaQueryKind::Measurements => {
                SchemaQueryReply::Measurements(Vec::with_capacity(self.items.len()))
            }
            SchemaQueryKind::Schema | SchemaQueryKind::StoredSchema => {
                SchemaQueryReply::Schema(Vec::with_capacity(self.groups.len()))
            }
            SchemaQueryKind::TagValues { .. } => {
                SchemaQueryReply::TagValues(Vec::with_capacity(self.items.len()))
            }
            _ => SchemaQueryReply::Series(Vec::with_capacity(self.items.len())),
        };
        while let Some((measurement, group)) = self.groups.pop_first() {
            let mut schema = MeasurementSchema { measurement, ..MeasurementSchema::default() };
            let [start, end] = group.bounds().map(Vec::from);
            for mut text in self.items.extract_if(start..end, |_| true) {
                let class = class_of(&text);
                text.drain(..HEADER_BYTES);
                match (&mut reply, FieldType::from_byte(class as u8)) {
                    (SchemaQueryReply::Measurements(all) | SchemaQueryReply::Series(all), _) => {
                        all.push(text)
                    }
                    (SchemaQueryReply::TagValues(all), _) => {
                        all.push((schema.measurement.clone(), self.tag_keys[class as usize].to_vec(), text));
                    }
                    (_, Some(field_type)) => schema.fields.push((text, field_type)),
                    (_, None) => schema.tag_keys.push(text),
                }
                yield_budget.consume(NAME_NS).await;
            }
            if let SchemaQueryReply::Schema(schemas) = &mut reply
                && schemas.len() < limit_of(self.request)
            {
                schema.fields = sorted(schema.fields, yield_budget).await;
                schema.fields.shrink_to_fit();
                schema.tag_keys.shrink_to_fit();
                schemas.push(schema);
            }
        }
        reply
    }
}

impl Drop for Listing<'_> {
    fn drop(&mut self) {
        self.budget.release(self.reserved_bytes);
    }
}

impl Group {
    /// Returns the start and the exclusive end of the group's items.
    fn bounds(self) -> [[u8; GROUP_BYTES]; 2] {
        [self.number, self.number + 1].map(u32::to_be_bytes)
    }

    fn items(self, all: &BTreeSet<Vec<u8>>) -> std::collections::btree_set::Range<'_, Vec<u8>> {
        let [start, end] = self.bounds();
        all.range::<[u8], _>((Bound::Included(&start[..]), Bound::Excluded(&end[..])))
    }
}

fn limit_of(request: &SchemaQuery) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

fn class_of(item: &[u8]) -> u32 {
    item[GROUP_BYTES..].first_chunk().map_or(0, |class| u32::from_be_bytes(*class))
}

fn class_of_name(field_type: Option<FieldType>) -> u32 {
    field_type.map_or(TAG_KEY, |field_type| field_type as u8).into()
}
