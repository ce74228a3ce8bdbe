//! Lets a query with a LIMIT aggregate only the first windows of its time range.

use tidemark_influxql::ast::Fill;

use super::partials::MergedPartials;
use crate::plan::{CallInput, CallNode, Plan};
use crate::window::{MAX_TIME, MIN_TIME};

/// The first GROUP BY time() windows of the range, which may be enough to satisfy a `LIMIT`. Used only for
/// queries with partial aggregation and no GROUP BY tags, whose windows do not depend on later data.
pub(super) struct LeadingWindows {
    /// Inclusive bounds.
    pub read_range: (i64, i64),
    /// The minimum number of non-empty windows that each aggregate needs in `read_range`. It is LIMIT +
    /// OFFSET with `fill(none)`. Otherwise it is 1, because the fill supplies the other rows.
    windows_min: usize,
}

impl LeadingWindows {
    /// Returns `None` if the whole range must be scanned.
    pub(super) fn for_plan(plan: &Plan) -> Option<Self> {
        let (start, end) = plan.read_range;
        let every = plan.windows.fixed_window()?.every;
        let covers_read_range = plan.windows.start == start && plan.windows.end == end;
        // A nested call such as `derivative(mean(v))` needs more windows than it returns rows.
        let has_no_nesting = plan
            .calls
            .iter()
            .all(|call| matches!(call.node, CallNode::Reduce { input: CallInput::Column(_), .. }));
        if plan.limit == 0 || !plan.dimensions.is_empty() || !covers_read_range || !has_no_nesting {
            return None;
        }
        let windows = plan.limit.checked_add(plan.offset)?;
        let length = i64::try_from(windows).ok()?.checked_mul(every)?;
        let read_range = if plan.ascending {
            let next = plan.windows.start_of(start).checked_add(length)?;
            (start > MIN_TIME && next <= end).then_some((start, next - 1))
        } else {
            let last = plan.windows.start_of(end).checked_add(every)?.checked_sub(length)?;
            (end < MAX_TIME && start < last).then_some((last, end))
        };
        let windows_min = match plan.fill {
            // Interpolating the last windows may need a value beyond the leading windows.
            Fill::Linear => return None,
            Fill::None => usize::try_from(windows).ok()?,
            _ => 1,
        };
        Some(Self { read_range: read_range?, windows_min })
    }

    /// Returns whether the result of scanning `read_range` satisfies the LIMIT.
    pub(super) fn is_enough(&self, partials: &MergedPartials) -> bool {
        partials.columns.iter().all(|partial| {
            let values =
                partial.values.present.as_ref().map_or(partials.windows.len(), |present| present.count());
            values >= self.windows_min
        })
    }
}
