//! SELECT … INTO: writes result rows back as points through the write path.

use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::Precision;
use tidemark_line_protocol::points::{Points, Series};
use tidemark_meta::{RetentionPolicyInfo, shard_group};
use tidemark_model::Value;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::into::{PointRows, PointWriter};
use tidemark_query::source::PolicyName;

use crate::cores::Cores;
use crate::read::FanOut;
use crate::write::{Consistency, WriteBackend, WriteError, WriteRequest, Writer};

/// Writes the result rows of a SELECT.
pub(crate) struct IntoWriter<'a> {
    writer: &'a Rc<Writer<WriteBackend>>,
    cores: &'a Cores,
    source: &'a FanOut,
    batch: Points,
    /// The start of each shard group that the batch would create.
    new_groups: BTreeSet<i64>,
    yield_budget: YieldBudget,
}

/// Approximate CPU cost of one field of a row, in nanoseconds.
const FIELD_NS: u64 = 50;

impl<'a> IntoWriter<'a> {
    pub(crate) fn new(writer: &'a Rc<Writer<WriteBackend>>, cores: &'a Cores, source: &'a FanOut) -> Self {
        let (batch, new_groups) = Default::default();
        Self { writer, cores, source, batch, new_groups, yield_budget: YieldBudget::new() }
    }

    /// Counts the shard group for a point at `time`. Returns false if one write could not create it too.
    fn admit(&mut self, policy: &RetentionPolicyInfo, time: i64) -> bool {
        if policy.group_at(time).is_some() {
            return true;
        }
        // Existing groups of another duration can divide the new ones, so half of the limit stays unused.
        let groups_max = (self.writer.buffers.groups_max / 2).max(1);
        self.new_groups.insert(shard_group::bounds(time, policy.shard_group_duration).0);
        self.new_groups.len() as u64 <= groups_max
    }
}

/// Adds a point with the row's values, skipping NaN and infinities. Adds nothing if no value remains.
fn add_row(points: &mut Points, series: Series, rows: &PointRows<'_>, row: usize) {
    let values = rows.fields.iter().zip(rows.columns).filter_map(|(name, column)| {
        let value = column.get(row)?;
        let is_storable = !matches!(value, Value::Float(float) if !float.is_finite());
        is_storable.then_some((name.as_slice(), value))
    });
    points.add(series, rows.times[row], values);
}

impl PointWriter for IntoWriter<'_> {
    async fn add(&mut self, target: &PolicyName, rows: &PointRows<'_>, start: usize) -> (usize, u64) {
        let meta = self.cores.view().current();
        let policy = meta.retention_policy(&target.database, &target.retention_policy);
        let tags = rows.tags.iter().map(|(name, value)| (name.as_slice(), value.as_slice()));
        let series = self.batch.series(rows.measurement, tags);
        let mut row = start;
        while row < rows.times.len() && policy.is_none_or(|policy| self.admit(policy, rows.times[row])) {
            add_row(&mut self.batch, series, rows, row);
            row += 1;
            self.yield_budget.consume(FIELD_NS * (rows.columns.len() as u64 + 1)).await;
        }
        (row, self.batch.allocated_bytes().max(self.batch.bytes()) as u64)
    }

    async fn write(&mut self, target: &PolicyName) -> Result<()> {
        let points = std::mem::take(&mut self.batch);
        self.new_groups.clear();
        if points.is_empty() {
            return Ok(());
        }
        let id = self.source.names().container_id(&target.database, &target.retention_policy);
        let request = WriteRequest {
            database: &target.database,
            retention_policy: &target.retention_policy,
            destination_id: id,
            precision: Precision::Nanosecond,
            consistency: Consistency::Reachable,
            now: self.cores.runtime().wall_ns(),
            unsigned: true,
            validate_keys: false,
        };
        let written = self.writer.write_results(&request, &points).await;
        written.map(drop).map_err(|error| match error {
            WriteError::Partial { reason, dropped, .. } => QueryError::PartialWrite { reason, dropped },
            WriteError::DatabaseNotFound(_) | WriteError::RetentionPolicyNotFound(_) => {
                QueryError::not_found(error.to_string())
            }
            error => QueryError::statement(error.to_string()),
        })
    }
}
