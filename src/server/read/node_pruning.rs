//! Lets a `SELECT` skip the nodes that have no matching series, and the validation of their cached schemas.
//!
//! Cached information about a node is used only while a lease proves that it is current. See decision 018.

use std::rc::Rc;

use tidemark_engine::Error;
use tidemark_engine::data::{NodeId, TagFilter};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_memory::{Reservation, Urgency};
use tidemark_meta::Feature;
use tidemark_model::TimeRange;
use tidemark_runtime::Priority;

use super::core_pruning::requires_stored_tag;
use super::messages::{ReadLimits, RemoteSchemaRequest, RemoteSchemaResponse};
use super::remote::RemoteError;
use super::replica_selection::RemoteShard;
use super::schema_cache::{CachedValue, LookupKind, SchemaCacheKey};
use super::tag_values::{TagValueSet, VALUES_MAX};
use super::{FanOut, INDEX_BUILD_BACKOFF_FACTOR};

/// The maximum number of filter terms evaluated. Further terms are assumed to match.
const TERMS_MAX: u32 = 256;

/// The limit for listing a node's tag values, which bounds the time to decode the response.
const LIST_BYTES_MAX: u64 = 2 << 20;

/// The shards that a statement would read from a node, whose schema is known to be at `version`.
pub(super) struct LeasedShards<'a> {
    fan_out: &'a FanOut,
    node: NodeId,
    shards: &'a [RemoteShard],
    version: u64,
}

impl FanOut {
    /// Returns `None` unless the statement may use leases, and this core has one from `node`.
    pub(super) fn leased<'a>(&'a self, node: NodeId, shards: &'a [RemoteShard]) -> Option<LeasedShards<'a>> {
        if !self.assumptions.may_use_leases() || !self.cores.view().current().supports(Feature::SchemaLeases)
        {
            return None;
        }
        let version = self.leases.version(&self.cores, self.peers.nodes()?, node)?;
        Some(LeasedShards { fan_out: self, node, shards, version })
    }

    /// Caches a node's tag values for later queries. `version` is its schema version before the request.
    async fn cache_tag_values(self, key: SchemaCacheKey, version: u64, rpc: RemoteSchemaRequest) {
        let now_ns = || self.cores.runtime().monotonic_ns();
        let start_ns = now_ns();
        let grant = self.cores.query_pool().open(Urgency::Restartable);
        let listed = match self.peers.fetch_schema(key.node, &rpc, Reservation::from(grant.account())).await {
            Ok(RemoteSchemaResponse { schema_version, replies: Some(replies), .. }) => {
                Some((schema_version, TagValueSet::from_replies(replies).await))
            }
            Err(RemoteError::Fatal(Error::Budget { .. })) => Some((version, TagValueSet::default())),
            _ => None,
        };
        if let Some((version, values)) = listed {
            self.cache.borrow_mut().insert(key, version, CachedValue::TagValues(Rc::new(values)));
        }
        self.next_tag_list_ns.set(now_ns() + INDEX_BUILD_BACKOFF_FACTOR * (now_ns() - start_ns));
    }
}

impl LeasedShards<'_> {
    /// Returns the node's replies to a schema query if they are known without asking.
    pub(super) fn known_replies(&self, request: &SchemaQuery) -> Option<Vec<SchemaQueryReply>> {
        // Cost queries also count the shards without matching series.
        if let Some([measurement]) = request.measurements.as_deref()
            && request.kind != SchemaQueryKind::Cost
            && self.lacks_series(measurement, request.series.as_ref())
        {
            return Some(Vec::new());
        }
        let shards = self.shards.iter().map(|remote| remote.shard.shard);
        let key = SchemaCacheKey::for_remote_request(request, self.node, shards)?;
        match self.fan_out.cache.borrow().get(&key, self.version)? {
            CachedValue::Reply(reply) => Some(vec![reply.clone()]),
            _ => None,
        }
    }

    /// Returns whether the shards are known to have no series that matches `filter`.
    pub(super) fn lacks_series(&self, measurement: &[u8], filter: Option<&TagFilter>) -> bool {
        filter.is_some_and(|filter| !self.may_match(measurement, filter, &mut TERMS_MAX.clone()))
    }

    fn may_match(&self, measurement: &[u8], filter: &TagFilter, terms_left: &mut u32) -> bool {
        let Some(left) = terms_left.checked_sub(1) else { return true };
        *terms_left = left;
        match filter {
            TagFilter::Equal { name, value } if requires_stored_tag(name, value) => {
                self.may_have_tag(measurement, name, value)
            }
            TagFilter::And(parts) => parts.iter().all(|part| self.may_match(measurement, part, terms_left)),
            TagFilter::Or(parts) => parts.iter().any(|part| self.may_match(measurement, part, terms_left)),
            _ => true,
        }
    }

    /// Starts listing the tag's values if they are not cached.
    fn may_have_tag(&self, measurement: &[u8], name: &[u8], value: &[u8]) -> bool {
        let FanOut { cores, cache, next_tag_list_ns, .. } = self.fan_out;
        let key = SchemaCacheKey {
            node: self.node,
            measurement: measurement.to_vec(),
            shards: self.shards.iter().map(|remote| remote.shard.shard).collect(),
            kind: LookupKind::TagValues(name.to_vec()),
        };
        if let Some(CachedValue::TagValues(values)) = cache.borrow().get(&key, self.version) {
            return values.may_contain(value);
        }
        if cores.runtime().monotonic_ns() >= next_tag_list_ns.get() {
            next_tag_list_ns.set(u64::MAX);
            let request = SchemaQuery {
                shards: self.shards.iter().map(|remote| remote.shard).collect(),
                measurements: Some(vec![measurement.to_vec()]),
                time: TimeRange::ALL,
                series: None,
                kind: SchemaQueryKind::TagValues { keys: vec![name.to_vec()] },
                limit: VALUES_MAX as u64 + 1,
                budget_bytes: LIST_BYTES_MAX,
            };
            let limits = ReadLimits { meta_index: cores.view().current().index, ..ReadLimits::default() };
            let rpc = RemoteSchemaRequest { cached_version: None, limits, request };
            cores
                .runtime()
                .spawn(Priority::Query, self.fan_out.clone().cache_tag_values(key, self.version, rpc));
        }
        true
    }
}
