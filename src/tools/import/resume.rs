//! Decides which tasks of an earlier run need not run again.
//!
//! A field or measurement may have been dropped since that run. Its name proves nothing, because any write
//! creates it again, so the check looks up one imported value of each field. A task that fails the check is
//! reset before any task starts: a killed run could otherwise leave the samples without the other values.

use tidemark_engine::model::TimeRange;

use super::convert::ImportTask;
use super::lookup::{as_query_text, is_reserved, times_on_target};
use super::source::SourceGroup;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::work_dir::{SamplePoint, TaskRecord, WorkDir};

/// Keeps a statement short, although a point may have thousands of fields.
const FIELDS_PER_QUERY: usize = 100;

/// Returns the record of `task` if it is still valid. Otherwise resets the task.
pub(super) fn reuse_or_reset(
    task: &ImportTask,
    target: &AdminClient,
    work: &WorkDir,
) -> Result<Option<TaskRecord>> {
    // Out-of-range tasks run after the others, which may have written their samples again.
    let is_in_range = task.time.overlaps(&task.group.time_range());
    if is_in_range
        && let Some((record, Some(samples))) = work.load_record(&task.name())
        && record.fingerprint == task.group.fingerprint()
        && record.measurements.iter().all(|totals| totals.skipped == 0)
    {
        match has_samples(&samples, &task.group, target) {
            Ok(true) => return Ok(Some(record)),
            Ok(false) => {}
            // A refused query must not block the import, and a lost server must not cost its progress.
            Err(_) => target.ping()?,
        }
    }
    work.reset_task(&task.name()).map(|()| None)
}

/// Returns whether queries find all `samples`. One that InfluxQL cannot express counts as absent.
fn has_samples(samples: &[SamplePoint], group: &SourceGroup, target: &AdminClient) -> Result<bool> {
    for sample in samples {
        let fields: Option<Vec<&str>> =
            sample.fields.iter().map(|it| as_query_text(it).filter(|name| !is_reserved(name))).collect();
        let (Some(key), Some(fields)) = (as_query_text(&sample.key), fields) else { return Ok(false) };
        let time = TimeRange::new(sample.time, sample.time.saturating_add(1));
        for fields in fields.chunks(FIELDS_PER_QUERY) {
            if times_on_target(key, fields, time, group, target)?.is_empty() {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
