//! Finds field type conflicts before a write, for `accept_partial=false`.
//!
//! The field type authority assigns a type to every field that it is asked about, but a rejected body must
//! change nothing. This check therefore reads the schema. It cannot see a concurrent write.

use hashbrown::{HashMap, HashSet};
use tidemark_engine::index::fields::FieldTypeConflict;
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_engine::store::DropReason;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::{Parser, Point, Rejection, Scratch, Sink, SinkAction, Step};
use tidemark_memory::Reservation;
use tidemark_meta::{RetentionPolicyInfo, ShardGroupInfo, shard_group};
use tidemark_model::{FieldType, TimeRange};
use tidemark_query::{DataSource, PolicyName};

use crate::error::ApiError;
use crate::http::Http;
use crate::write::WriteRequest;
use crate::write::rejects::classify::{CACHE_BYTES_MAX, RejectedLine, check_bytes};
use crate::write::router::format_drop_reason;

/// Limit on the distinct fields in a body.
const FIELDS_MAX: usize = 100_000;

/// The memory of a table entry for a field, and for a measurement, without the name.
const FIELD_BYTES: usize = 96;
const MEASUREMENT_BYTES: usize = 256;

/// Estimated cost of checking one byte of a body, in nanoseconds.
const BYTE_NS: u64 = 10;

type Fields = Vec<(FieldType, Vec<u8>)>;

/// Returns the first line with a field whose type differs from that of stored points or of an earlier line.
pub(super) async fn find_conflict(
    http: &Http,
    request: &WriteRequest<'_>,
    body: &[u8],
    memory: &mut Reservation,
) -> Result<Option<RejectedLine>, ApiError> {
    let meta = http.cores.view().current();
    let Ok((database, policy)) = request.destination(&meta) else {
        return Ok(None);
    };
    let name = PolicyName { database: database.name.clone(), retention_policy: policy.name.clone() };
    let mut checker = TypeChecker {
        http,
        policy: name,
        types: HashMap::new(),
        stored: HashMap::new(),
        field_count: 0,
        types_bytes: 0,
        stored_bytes: 0,
    };
    let mut layouts = LayoutCollector { policy, seen: HashSet::new(), unchecked: Vec::new() };
    let (mut parser, yield_budget) =
        (Parser::new(request.options(), Scratch::new(http.writer.buffers.limits)), YieldBudget::new());
    // The caller has reserved memory for checks, which covers the tables at first.
    let base_bytes = memory.bytes().saturating_sub(check_bytes(body.len() as u64));
    loop {
        let start = parser.consumed();
        // A budget of one byte parses at most one line.
        let step = parser.step(body, &mut layouts, 1);
        let line = &body[start..parser.consumed().min(body.len())];
        for layout in layouts.unchecked.drain(..) {
            if let Some(conflict) = checker.check(layout).await? {
                let reason = format_drop_reason(&DropReason::FieldTypeConflict(conflict));
                return Ok(Some(RejectedLine::new(start, line.trim_ascii(), reason)));
            }
        }
        if parser.allocated_bytes() + FIELD_BYTES * layouts.seen.len() > CACHE_BYTES_MAX {
            parser.release_memory();
            layouts.seen.clear();
        }
        let total =
            base_bytes + (parser.allocated_bytes() + checker.types_bytes + checker.stored_bytes) as u64;
        memory.grow_to(total, total).await?;
        if step == Step::Done {
            return Ok(None);
        }
        yield_budget.consume(BYTE_NS * line.len() as u64).await;
    }
}

/// A measurement and the fields of one of its lines, in one shard group.
struct Layout<'a> {
    /// `None` if the write would create the group.
    group: Option<&'a ShardGroupInfo>,
    group_start: i64,
    measurement: Vec<u8>,
    fields: Fields,
}

/// Collects each row layout once for each shard group.
struct LayoutCollector<'a> {
    policy: &'a RetentionPolicyInfo,
    /// The start of the shard group, and the parser's ID of the layout.
    seen: HashSet<(i64, u32)>,
    unchecked: Vec<Layout<'a>>,
}

impl Sink for LayoutCollector<'_> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        let group = self.policy.group_at(point.timestamp).map(|group| &**group);
        let group_start = match group {
            Some(group) => group.start,
            None => shard_group::bounds(point.timestamp, self.policy.shard_group_duration).0,
        };
        if self.seen.insert((group_start, point.layout.id)) {
            let (measurement, fields) = (point.layout.measurement.clone(), point.layout.fields.clone());
            self.unchecked.push(Layout { group, group_start, measurement, fields });
        }
        SinkAction::Continue
    }

    fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
}

struct TypeChecker<'a> {
    http: &'a Http,
    policy: PolicyName,
    /// The types in earlier lines, by the start of the shard group and the measurement, and then by field.
    types: HashMap<(i64, Vec<u8>), HashMap<Vec<u8>, FieldType>>,
    /// The stored types, with the same keys. Each schema is read once, however many layouts need it.
    stored: HashMap<(i64, Vec<u8>), HashMap<Vec<u8>, Vec<FieldType>>>,
    field_count: usize,
    types_bytes: usize,
    stored_bytes: usize,
}

impl TypeChecker<'_> {
    async fn check(&mut self, layout: Layout<'_>) -> Result<Option<FieldTypeConflict>, ApiError> {
        let key = (layout.group_start, layout.measurement.clone());
        if let Some(group) = layout.group
            && !self.stored.contains_key(&key)
            && !self.matches_cache(group, &layout)
        {
            if self.stored_bytes as u64 > self.http.pools.allowance / 8 {
                (self.stored, self.stored_bytes) = Default::default();
            }
            let types = self.read_types(group, &layout).await?;
            self.stored_bytes += MEASUREMENT_BYTES
                + key.1.len()
                + types.keys().map(|name| FIELD_BYTES + name.len()).sum::<usize>();
            self.stored.insert(key.clone(), types);
        }
        let Layout { measurement, fields, .. } = layout;
        let stored = self.stored.get(&key);
        let earlier = self.types.entry(key).or_insert_with(|| {
            self.types_bytes += MEASUREMENT_BYTES + measurement.len();
            HashMap::new()
        });
        for (input_type, field) in fields {
            let existing = match stored.and_then(|stored| stored.get(&field)) {
                Some(types) if !types.contains(&input_type) => types[0],
                _ => *earlier.entry(field.clone()).or_insert_with(|| {
                    self.field_count += 1;
                    self.types_bytes += FIELD_BYTES + field.len();
                    input_type
                }),
            };
            if existing != input_type {
                return Ok(Some(FieldTypeConflict { measurement, field, input_type, existing }));
            }
        }
        if self.field_count > FIELDS_MAX {
            let text = "too many different fields to check for accept_partial=false; send smaller batches";
            return Err(ApiError::new(413, text));
        }
        Ok(None)
    }

    /// Returns whether this core already knows all fields with these types, which is the usual case.
    fn matches_cache(&self, group: &ShardGroupInfo, layout: &Layout<'_>) -> bool {
        let Some(cache) = self.http.cores.field_types() else { return false };
        let cache = cache.borrow();
        let cached = |field: &[u8]| cache.field_type(group.id, &layout.measurement, field);
        layout.fields.iter().all(|(field_type, field)| cached(field) == Some(*field_type))
    }

    /// Returns the stored types of each field of the layout's measurement.
    async fn read_types(
        &self,
        group: &ShardGroupInfo,
        layout: &Layout<'_>,
    ) -> Result<HashMap<Vec<u8>, Vec<FieldType>>, ApiError> {
        let query = SchemaQuery {
            shards: Vec::new(),
            measurements: Some(vec![layout.measurement.clone()]),
            time: TimeRange::new(group.start, group.end),
            series: None,
            kind: SchemaQueryKind::Schema,
            limit: 0,
            budget_bytes: self.http.executor.query_bytes_max(),
        };
        let source = self.http.executor.fan_out().for_statement(self.http.cores.clone(), false);
        let replies = source.query_schema(&self.policy, &query).await;
        let failed = |error| ApiError::overload(format!("failed to read the field types: {error}"));
        let mut types: HashMap<_, Vec<_>> = HashMap::new();
        for reply in replies.map_err(failed)? {
            let SchemaQueryReply::Schema(schemas) = reply else { continue };
            for (field, field_type) in schemas.into_iter().flat_map(|schema| schema.fields) {
                types.entry(field).or_default().push(field_type);
            }
        }
        Ok(types)
    }
}
