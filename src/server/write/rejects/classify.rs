//! Determines which lines of a write were rejected, and why.
//!
//! The client's response carries only one reason, so the body is parsed again afterward. Points from other
//! protocols are checked in the same way and formatted as line protocol.

use std::ops::ControlFlow;
use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::data::NodeId;
use tidemark_engine::index::fields::{FieldDefinition, FieldTypeConflict};
use tidemark_engine::store::DropReason;
use tidemark_line_protocol::{
    Limits, Parser, Point, Points, Rejection, Scratch, Sink, SinkAction, Step, quoted,
};
use tidemark_meta::{RetentionPolicyInfo, ShardGroupInfo};
use tidemark_model::FieldType;

use crate::cluster::Nodes;
use crate::cluster::replication::field_types::call_peer;
use crate::cores::{Cores, Now};
use crate::write::WriteRequest;
use crate::write::router::format_drop_reason;
use crate::write::series_gate::{SeriesGate, Verdict};
use crate::write::window::WriteWindow;

/// Limit on the lines reported per body. More would add little information.
const LINES_MAX: usize = 1_000;

/// Longer lines are truncated to this size.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Limit on the line protocol generated for the rejected points of one write. Each line repeats names that
/// `Points` stores only once, so the text can be much larger than the input.
const FORMATTED_BYTES_MAX: usize = 1 << 20;

/// The size at which the parser's cache, or the cache of field types, is cleared.
pub(crate) const CACHE_BYTES_MAX: usize = 512 << 10;

/// Returns the memory to reserve for checking a body: the caches, and the rejected lines with their errors.
pub(crate) fn check_bytes(body_bytes: u64) -> u64 {
    body_bytes.saturating_mul(512).min((2 * CACHE_BYTES_MAX + 3 * FORMATTED_BYTES_MAX) as u64)
}

/// Lines checked before yielding to other tasks.
const LINES_PER_YIELD: usize = 256;

/// A rejected line and the reason for its rejection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RejectedLine {
    /// The line's byte offset in the body, or the point's index.
    pub position: usize,
    pub text: String,
    pub reason: String,
}

/// The step of a write that rejected a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Unparsable,
    /// The line is well-formed, and counts toward the write's `dropped`.
    Dropped,
}

impl RejectedLine {
    pub(crate) fn new(at: usize, line: &[u8], reason: String) -> Self {
        let mut text = quoted(line).into_owned();
        text.truncate(text.floor_char_boundary(LINE_BYTES_MAX));
        Self { position: at, text, reason }
    }
}

/// Returns the rejected lines of a body. If `is_truncated` is set, the last line may be incomplete and is
/// ignored.
pub(crate) async fn find_rejected_lines(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    request: &WriteRequest<'_>,
    body: &[u8],
    is_truncated: bool,
    limits: Limits,
) -> Vec<RejectedLine> {
    let types = FieldTypeCache { cores, nodes, definitions: HashMap::new(), bytes: 0 };
    let mut rejected = Vec::new();
    check_lines(cores, request, body, is_truncated, limits, Some(types), collect_into(&mut rejected)).await;
    rejected
}

/// Passes the rejected lines of a body to `visit` in order, until it breaks.
pub(crate) async fn visit_rejected_lines(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    request: &WriteRequest<'_>,
    body: &[u8],
    limits: Limits,
    visit: impl FnMut(RejectedLine, Cause) -> ControlFlow<()>,
) {
    let types = FieldTypeCache { cores, nodes, definitions: HashMap::new(), bytes: 0 };
    check_lines(cores, request, body, false, limits, Some(types), visit).await;
}

/// Returns the lines that a write would reject for a reason other than a field type. Unlike
/// [`find_rejected_lines`], it registers no fields, so it can run before the write.
pub(crate) async fn find_invalid_lines(
    cores: &Cores,
    request: &WriteRequest<'_>,
    body: &[u8],
    limits: Limits,
) -> Vec<RejectedLine> {
    let mut rejected = Vec::new();
    check_lines(cores, request, body, false, limits, None, collect_into(&mut rejected)).await;
    rejected
}

/// Returns a visitor that collects lines up to [`LINES_MAX`] and [`FORMATTED_BYTES_MAX`].
fn collect_into(rejected: &mut Vec<RejectedLine>) -> impl FnMut(RejectedLine, Cause) -> ControlFlow<()> {
    let mut bytes = 0;
    move |line, _| {
        bytes += line.text.len();
        rejected.push(line);
        match rejected.len() < LINES_MAX && bytes <= FORMATTED_BYTES_MAX {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    }
}

async fn check_lines(
    cores: &Cores,
    request: &WriteRequest<'_>,
    body: &[u8],
    is_truncated: bool,
    limits: Limits,
    mut types: Option<FieldTypeCache<'_>>,
    mut visit: impl FnMut(RejectedLine, Cause) -> ControlFlow<()>,
) {
    let (meta, now) = (cores.view().current(), cores.now_at(request.now));
    let Ok((database, policy)) = request.destination(&meta) else { return };
    let gate = SeriesGate::current(cores, database.id);
    let limits = Limits { fields_max: limits.fields_max, ..Limits::default() };
    let mut parser = Parser::new(request.options(), Scratch::new(limits));
    let (mut lines_read, mut retained_bytes) = (0, 0);
    loop {
        let start = parser.consumed();
        let mut validator = LineValidator::new(policy, gate.as_deref(), now);
        // A budget of one byte parses exactly one line.
        let step = parser.step(body, &mut validator, 1);
        let error = parser.take_reason();
        if parser.allocated_bytes() > retained_bytes + CACHE_BYTES_MAX {
            parser.release_memory();
            retained_bytes = parser.allocated_bytes();
        }
        let end = parser.consumed().min(body.len());
        if is_truncated && end == body.len() {
            return;
        }
        let rejection = match error {
            None => validator.rejection_reason(types.as_mut()).await.map(|reason| (reason, Cause::Dropped)),
            Some(reason) => Some((reason, Cause::Unparsable)),
        };
        if let Some((reason, cause)) = rejection
            && visit(describe_line(start, &body[start..end], reason), cause).is_break()
        {
            return;
        }
        if step == Step::Done {
            return;
        }
        lines_read += 1;
        if lines_read % LINES_PER_YIELD == 0 {
            futures_lite::future::yield_now().await;
        }
    }
}

/// Returns the rejected points, formatted as lines.
pub(crate) async fn find_rejected_points(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    request: &WriteRequest<'_>,
    points: &Points,
) -> Vec<RejectedLine> {
    let (meta, now) = (cores.view().current(), cores.now_at(request.now));
    let Ok((database, policy)) = request.destination(&meta) else {
        return Vec::new();
    };
    let gate = SeriesGate::current(cores, database.id);
    let mut types = FieldTypeCache { cores, nodes, definitions: HashMap::new(), bytes: 0 };
    let (mut rejected, mut bytes) = (Vec::new(), 0);
    for at in 0..points.len() {
        let mut line = LineValidator::new(policy, gate.as_deref(), now);
        points.step(&mut { at }, &mut line, 1);
        if let Some(reason) = line.rejection_reason(Some(&mut types)).await {
            let line = RejectedLine::new(at, &points.line(at), reason);
            bytes += line.text.len() + line.reason.len();
            rejected.push(line);
        }
        if rejected.len() == LINES_MAX || bytes >= FORMATTED_BYTES_MAX {
            break;
        }
        if at % LINES_PER_YIELD == 0 {
            futures_lite::future::yield_now().await;
        }
    }
    rejected
}

/// Builds a rejected line, without the whitespace around it.
fn describe_line(at: usize, line: &[u8], reason: String) -> RejectedLine {
    let text = quoted(line);
    let text = text.trim_start_matches(['\u{feff}', ' ', '\t', '\0']);
    let text = text.trim_matches(['\n', '\r', ' ', '\t', '\0']);
    RejectedLine::new(at, text.as_bytes(), reason)
}

/// A sink that validates a single line.
struct LineValidator<'p> {
    policy: &'p RetentionPolicyInfo,
    gate: Option<&'p SeriesGate>,
    window: WriteWindow,
    rejection: Option<String>,
    /// The line's shard group, measurement and fields, to be checked for type conflicts. `None` if the line
    /// was rejected for another reason or has no shard group.
    fields: Option<(Arc<ShardGroupInfo>, Vec<u8>, Vec<(FieldType, Vec<u8>)>)>,
}

impl<'p> LineValidator<'p> {
    fn new(policy: &'p RetentionPolicyInfo, gate: Option<&'p SeriesGate>, now: Now) -> Self {
        Self { policy, gate, window: WriteWindow::new(policy, now), rejection: None, fields: None }
    }

    /// Returns the reason if the line was rejected.
    async fn rejection_reason(self, types: Option<&mut FieldTypeCache<'_>>) -> Option<String> {
        if self.rejection.is_some() {
            return self.rejection;
        }
        let ((group, measurement, fields), types) = (self.fields?, types?);
        // Each definition has its own copy of the measurement.
        for fields in fields.chunks(1 + LINE_BYTES_MAX / (1 + measurement.len())) {
            let definitions = fields.iter().map(|(field_type, name)| FieldDefinition {
                measurement: measurement.clone(),
                field: name.clone(),
                field_type: *field_type,
            });
            if let Some(reason) = types.find_drop_reason(&group, definitions.collect()).await {
                return Some(format_drop_reason(&reason));
            }
        }
        None
    }
}

impl Sink for LineValidator<'_> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        if !self.window.contains(point.timestamp) {
            self.rejection = Some(self.window.reason(point.timestamp).to_owned());
        } else if let Some(gate) = self.gate
            && let Verdict::Drop(stop) = gate.verdict(point)
        {
            self.rejection = Some(gate.describe(stop));
        } else if let Some(group) = self.policy.group_at(point.timestamp) {
            self.fields =
                Some((group.clone(), point.layout.measurement.clone(), point.layout.fields.clone()));
        }
        SinkAction::Continue
    }

    fn reject(&mut self, _: u32, reason: &Rejection<'_>) {
        self.rejection = Some(reason.to_string());
    }
}

/// A cache of registered field types.
struct FieldTypeCache<'c> {
    cores: &'c Cores,
    /// `None` after a request has failed, so that only one line waits for a timeout.
    nodes: Option<&'c dyn Nodes>,
    /// Keyed by shard group id, measurement and field name.
    definitions: HashMap<(u64, Vec<u8>, Vec<u8>), FieldDefinition>,
    bytes: usize,
}

impl FieldTypeCache<'_> {
    async fn find_drop_reason(
        &mut self,
        group: &ShardGroupInfo,
        fields: Vec<FieldDefinition>,
    ) -> Option<DropReason> {
        if self.bytes > CACHE_BYTES_MAX {
            (self.definitions, self.bytes) = Default::default();
        }
        let key = |field: &FieldDefinition| (group.id.0, field.measurement.clone(), field.field.clone());
        let uncached_fields: Vec<_> =
            fields.iter().filter(|field| !self.definitions.contains_key(&key(field))).cloned().collect();
        let mut is_complete = true;
        if !uncached_fields.is_empty() {
            let fetched = self.fetch_types(group, uncached_fields).await;
            is_complete = fetched.is_ok();
            for field in fetched.unwrap_or_else(|cached| cached) {
                self.bytes +=
                    4 * size_of::<FieldDefinition>() + 2 * (field.measurement.len() + field.field.len());
                self.definitions.insert(key(&field), field);
            }
        }
        fields.into_iter().find_map(|field| {
            let Some(existing) = self.definitions.get(&key(&field)).map(|it| it.field_type) else {
                return is_complete.then_some(DropReason::TooManyNames(field));
            };
            let FieldDefinition { measurement, field, field_type: input_type } = field;
            let conflict = FieldTypeConflict { measurement, field, input_type, existing };
            (existing != input_type).then_some(DropReason::FieldTypeConflict(conflict))
        })
    }

    /// Looks up field types. On the node that assigns this group's field types, calls `register_fields`. The
    /// write already registered these fields, so the call only reads them. Other nodes use this core's cache,
    /// and ask that node if the types were evicted. If it does not respond, the error has the cached types.
    async fn fetch_types(
        &mut self,
        group: &ShardGroupInfo,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, Vec<FieldDefinition>> {
        if group.type_authority == NodeId(self.cores.node()) {
            let bytes_max = self.cores.memory().group_names;
            return self
                .cores
                .register_fields_within(group.id, requested, bytes_max)
                .await
                .map_err(|_| Vec::new());
        }
        let Some(types) = self.cores.field_types() else { return Err(Vec::new()) };
        let cached = Vec::from_iter(requested.iter().filter_map(|field| {
            let field_type = types.borrow().field_type(group.id, &field.measurement, &field.field)?;
            Some(FieldDefinition { field_type, ..field.clone() })
        }));
        if cached.len() == requested.len() {
            return Ok(cached);
        }
        let Some(nodes) = self.nodes else { return Err(cached) };
        let fetched = call_peer(self.cores, nodes, group.type_authority, group.id, &requested, false).await;
        self.nodes = self.nodes.filter(|_| fetched.is_some());
        match fetched {
            Some(fetched) => Ok([fetched, cached].concat()),
            None => Err(cached),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_line_is_trimmed() {
        let check = |line: &str, text: &str| {
            let expected = RejectedLine::new(0, text.as_bytes(), "bad".to_owned());
            assert_eq!(describe_line(0, line.as_bytes(), "bad".to_owned()), expected);
        };
        check("m v=\n", "m v=");
        check("  n,a v=\"x\ny\"  \n", "n,a v=\"x\ny\"");
    }
}
