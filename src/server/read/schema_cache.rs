//! A per-core cache of schema query replies, keyed by the node that produced them.
//!
//! An entry is valid until any core of that node changes a series, field or tag key. A query on cached
//! measurements can therefore scan without a schema lookup. The cache also holds each [`TagCoreIndex`], which
//! lets a query on few series contact only the cores that have them. Entries from a remote node are
//! revalidated unless that node has granted a schema lease. If nothing has changed, its response is only a
//! few bytes.

use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::data::binary::encode;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};

use super::core_pruning::TagCoreIndex;
use super::tag_values::TagValueSet;

/// The approximate size limits for one cached reply and one cached [`TagCoreIndex`].
const REPLY_BYTES_MAX: usize = 256 << 10;
const TAG_INDEX_BYTES_MAX: usize = 1 << 20;

/// The size limit for a key that includes a series filter. It is small because there can be many such keys.
const FILTERED_KEY_BYTES_MAX: usize = 1 << 10;

/// The most measurements in one key. The reply for more would rarely be small enough to cache.
const LISTED_NAMES_MAX: usize = 256;

/// How long an overflowing [`TagCoreIndex`] is not rebuilt. Only deletes can make its series fit.
const OVERFLOW_RECHECK_NS: u64 = 60_000_000_000;

/// The estimated memory overhead per cached name.
const NAME_OVERHEAD_BYTES: usize = 32;

/// Identifies a lookup of one measurement in a set of shards.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct SchemaCacheKey {
    /// The node that serves the lookup.
    pub node: NodeId,
    pub measurement: Vec<u8>,
    pub shards: Vec<ShardId>,
    pub kind: LookupKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum LookupKind {
    Schema,
    StoredSchema,
    /// The schemas of several measurements, whose encoded list takes the place of the name.
    Schemas,
    /// Series keys, with a limit per core.
    Series(u64),
    ValueSeries(u64),
    /// Series keys that match a filter, with the limit, and the encoded kind and filter.
    FilteredSeries(u64, Vec<u8>),
    TagIndex,
    /// The values of this tag key.
    TagValues(Vec<u8>),
}

#[derive(Debug, Clone)]
pub(crate) enum CachedValue {
    Reply(SchemaQueryReply),
    TagIndex(Rc<TagCoreIndex>),
    TagValues(Rc<TagValueSet>),
}

/// The schema cache of one core.
pub(crate) struct SchemaCache {
    /// The cache is cleared when it would exceed this size.
    bytes_max: usize,
    entries: HashMap<SchemaCacheKey, CacheEntry>,
    bytes: usize,
}

struct CacheEntry {
    /// The node's [`Cores::schema_changes`](crate::cores::Cores::schema_changes) counter, read before the
    /// lookup.
    schema_version: u64,
    bytes: usize,
    value: CachedValue,
}

impl SchemaCacheKey {
    /// Returns the cache key for a request, or `None` if its reply is not cacheable.
    pub(crate) fn for_request(
        request: &SchemaQuery,
        node: NodeId,
        shards: impl Iterator<Item = ShardId>,
    ) -> Option<Self> {
        let names = request.measurements.as_ref()?;
        if (2..=LISTED_NAMES_MAX).contains(&names.len())
            && matches!(request, SchemaQuery { kind: SchemaQueryKind::Schema, series: None, limit: 0, .. })
        {
            let key = Self {
                node,
                measurement: encode(names),
                shards: shards.collect(),
                kind: LookupKind::Schemas,
            };
            return (key.measurement.len() <= REPLY_BYTES_MAX).then_some(key);
        }
        let [measurement] = names.as_slice() else { return None };
        let kind = match request.kind {
            _ if request.series.is_some() => return None,
            SchemaQueryKind::Schema => LookupKind::Schema,
            SchemaQueryKind::StoredSchema => LookupKind::StoredSchema,
            SchemaQueryKind::Series => LookupKind::Series(request.limit),
            SchemaQueryKind::ValueSeries => LookupKind::ValueSeries(request.limit),
            _ => return None,
        };
        Some(Self { node, measurement: measurement.clone(), shards: shards.collect(), kind })
    }

    /// Returns the cache key for a request to another node. Filtered series lookups are cacheable too,
    /// because repeating them remotely costs more than a cache lookup.
    pub(crate) fn for_remote_request(
        request: &SchemaQuery,
        node: NodeId,
        shards: impl Iterator<Item = ShardId>,
    ) -> Option<Self> {
        let (Some(condition), SchemaQueryKind::Series | SchemaQueryKind::ValueSeries) =
            (&request.series, &request.kind)
        else {
            return Self::for_request(request, node, shards);
        };
        let kind =
            LookupKind::FilteredSeries(request.limit, [encode(&request.kind), encode(condition)].concat());
        let unfiltered = Self::for_request(&SchemaQuery { series: None, ..request.clone() }, node, shards)?;
        Some(Self { kind, ..unfiltered }).filter(|key| key.bytes() <= FILTERED_KEY_BYTES_MAX)
    }

    fn bytes(&self) -> usize {
        let condition = match &self.kind {
            LookupKind::FilteredSeries(_, bytes) | LookupKind::TagValues(bytes) => bytes.len(),
            _ => 0,
        };
        self.measurement.len() + 8 * self.shards.len() + condition + 4 * NAME_OVERHEAD_BYTES
    }
}

impl CachedValue {
    /// Returns the approximate size in bytes, or `None` if the value is too large or not cacheable.
    fn bytes(&self) -> Option<usize> {
        let (bytes, max) = match self {
            Self::Reply(SchemaQueryReply::Schema(schemas)) => {
                let names = schemas.iter().flat_map(|schema| {
                    let fields = schema.fields.iter().map(|field| &field.0);
                    fields.chain(&schema.tag_keys).chain([&schema.measurement])
                });
                (names.map(|name| NAME_OVERHEAD_BYTES + name.len()).sum(), REPLY_BYTES_MAX)
            }
            Self::Reply(SchemaQueryReply::Series(keys)) => {
                (keys.iter().map(|key| NAME_OVERHEAD_BYTES + key.len()).sum(), REPLY_BYTES_MAX)
            }
            Self::Reply(_) => return None,
            Self::TagIndex(index) => (index.bytes(), TAG_INDEX_BYTES_MAX),
            Self::TagValues(values) => (values.bytes(), TAG_INDEX_BYTES_MAX),
        };
        (bytes <= max).then_some(bytes)
    }
}

impl SchemaCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, entries: HashMap::new(), bytes: 0 }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// Returns the cached value if it was stored at `schema_version`.
    pub(crate) fn get(&self, key: &SchemaCacheKey, schema_version: u64) -> Option<&CachedValue> {
        let entry = self.entries.get(key).filter(|entry| entry.schema_version == schema_version)?;
        Some(&entry.value)
    }

    /// Returns the cached value and its schema version, even if it may be stale.
    pub(crate) fn get_unchecked(&self, key: &SchemaCacheKey) -> Option<(u64, CachedValue)> {
        self.entries.get(key).map(|entry| (entry.schema_version, entry.value.clone()))
    }

    /// Returns whether the entry is a [`TagCoreIndex`], even a stale one, that is not worth rebuilding yet.
    pub(crate) fn has_overflowing_index(&self, key: &SchemaCacheKey, now_ns: u64) -> bool {
        let Some((_, CachedValue::TagIndex(index))) = self.get_unchecked(key) else { return false };
        index.is_overflowing() && now_ns < index.built_ns + OVERFLOW_RECHECK_NS
    }

    /// Caches a value, replacing any previous one. Does nothing if the value is too large.
    pub(crate) fn insert(&mut self, key: SchemaCacheKey, schema_version: u64, value: CachedValue) {
        let Some(bytes) = value.bytes().map(|bytes| bytes + key.bytes()) else { return };
        if self.bytes + bytes > self.bytes_max {
            self.clear();
        }
        self.bytes += bytes;
        if let Some(replaced) = self.entries.insert(key, CacheEntry { schema_version, bytes, value }) {
            self.bytes -= replaced.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::data::TagFilter;
    use tidemark_engine::task::YieldBudget;
    use tidemark_model::TimeRange;

    use super::*;
    use crate::read::core_pruning::SERIES_MAX;

    fn cache_key(measurement: &str) -> SchemaCacheKey {
        let (node, measurement) = (NodeId(1), measurement.into());
        SchemaCacheKey { node, measurement, shards: vec![ShardId(1)], kind: LookupKind::Series(0) }
    }

    const BYTES_MAX: usize = 4 << 20;

    fn insert_series(cache: &mut SchemaCache, measurement: &str, key_bytes: usize) {
        let reply = SchemaQueryReply::Series(vec![vec![b'k'; key_bytes]]);
        cache.insert(cache_key(measurement), 1, CachedValue::Reply(reply));
    }

    #[test]
    fn overflowing_index_is_rebuilt_after_a_minute() {
        let keys = vec![b"m,h=a".to_vec(); SERIES_MAX + 1];
        let (mut cache, mut index) = (SchemaCache::new(BYTES_MAX), TagCoreIndex::default());
        block_on(index.add_core(0, &keys, &YieldBudget::new()));
        cache.insert(cache_key("m"), 1, CachedValue::TagIndex(Rc::new(index)));
        assert!(cache.has_overflowing_index(&cache_key("m"), OVERFLOW_RECHECK_NS - 1));
        assert!(!cache.has_overflowing_index(&cache_key("m"), OVERFLOW_RECHECK_NS));
    }

    #[test]
    fn cache_is_bounded_and_replaces_entries() {
        let mut cache = SchemaCache::new(BYTES_MAX);
        insert_series(&mut cache, "m", 1_000);
        let bytes = cache.bytes;
        insert_series(&mut cache, "m", 1_000);
        assert_eq!((cache.entries.len(), cache.bytes), (1, bytes), "one entry per key");
        insert_series(&mut cache, "large", REPLY_BYTES_MAX);
        assert_eq!(cache.entries.len(), 1, "an oversized reply is not cached");
        let entry_count = BYTES_MAX / 100_000 + 2;
        for number in 0..entry_count {
            insert_series(&mut cache, &format!("m{number}"), 100_000);
            assert!(cache.bytes <= BYTES_MAX);
        }
        assert!(
            cache.entries.len() < entry_count
                && cache.entries.contains_key(&cache_key(&format!("m{}", entry_count - 1)))
        );
    }

    #[test]
    fn entry_is_valid_until_schema_version_changes() {
        let mut cache = SchemaCache::new(BYTES_MAX);
        insert_series(&mut cache, "m", 1);
        assert!(cache.get(&cache_key("m"), 1).is_some());
        assert!(cache.get(&cache_key("m"), 2).is_none() && cache.get(&cache_key("other"), 1).is_none());
        let (schema_version, _) = cache.get_unchecked(&cache_key("m")).expect("the entry was evicted");
        assert_eq!(schema_version, 1);
        let other_node_key = SchemaCacheKey { node: NodeId(2), ..cache_key("m") };
        assert!(cache.get_unchecked(&other_node_key).is_none(), "entries are per node");
    }

    #[test]
    fn filtered_lookups_are_cached_only_for_remote_nodes() {
        let request = |series| SchemaQuery {
            shards: Vec::new(),
            measurements: Some(vec![b"m".to_vec()]),
            time: TimeRange::ALL,
            series,
            kind: SchemaQueryKind::Series,
            limit: 7,
            budget_bytes: 0,
        };
        let shards = || [ShardId(1)].into_iter();
        let filter = TagFilter::Equal { name: b"t".to_vec(), value: b"a".to_vec() };
        let unfiltered_key = SchemaCacheKey::for_request(&request(None), NodeId(1), shards());
        assert!(unfiltered_key.is_some_and(|key| key.kind == LookupKind::Series(7)));
        let (filtered_request, long_value) =
            (request(Some(filter)), "x".repeat(FILTERED_KEY_BYTES_MAX).into_bytes());
        assert!(SchemaCacheKey::for_request(&filtered_request, NodeId(1), shards()).is_none());
        let remote_key = SchemaCacheKey::for_remote_request(&filtered_request, NodeId(1), shards());
        assert!(remote_key.is_some_and(|key| matches!(key.kind, LookupKind::FilteredSeries(7, _))));
        let long_filter = TagFilter::Equal { name: b"t".to_vec(), value: long_value };
        assert!(
            SchemaCacheKey::for_remote_request(&request(Some(long_filter)), NodeId(1), shards()).is_none()
        );
    }
}
