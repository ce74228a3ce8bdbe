//! Decides which tasks of an earlier run must not run again.
//!
//! Repeating a task brings back the points that were deleted since it ran, so only `-reimport` or a changed
//! source does that. The task's values must not count as imported if they were dropped, however. A name proves
//! nothing, because any write creates it again, so the check looks up one imported value of each field.

use tidemark_engine::model::TimeRange;

use super::convert::ImportTask;
use super::lookup::{as_query_text, is_reserved, times_on_target};
use super::source::SourceGroup;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::work_dir::{SamplePoint, TaskRecord, WorkDir};

/// Keeps a statement short, although a point may have thousands of fields.
const FIELDS_PER_QUERY: usize = 100;

/// The operator's choices for the tasks that an earlier run completed.
#[derive(Clone, Copy, Default)]
pub(super) struct ResumeOptions {
    /// Run them again.
    pub reimport: bool,
    /// Report their deleted values only as a note.
    pub ignore_missing: bool,
}

/// A task that is not repeated.
pub(super) struct Resumed {
    /// The saved record, with the findings of the check added.
    pub record: TaskRecord,
    /// Whether the target has all values that were looked up.
    pub is_intact: bool,
}

/// Returns the earlier result of `task`, or `None` if the task must run.
pub(super) fn resume(
    task: &ImportTask,
    target: &AdminClient,
    work: &WorkDir,
    options: ResumeOptions,
) -> Result<Option<Resumed>> {
    let Some((mut record, Some(samples))) = work.load_record(&task.name()) else { return Ok(None) };
    let (group, is_same_source) = (task.group.name(), record.fingerprint == task.group.fingerprint());
    let problem = match find_absent(&samples, &task.group, target) {
        Ok(None) => return Ok(is_same_source.then_some(Resumed { record, is_intact: true })),
        Ok(Some(SamplePoint { key, time, .. })) => format!(
            "{group} was imported earlier, but the server no longer has all of it, such as {:?} at {:?}",
            String::from_utf8_lossy(key),
            chrono::DateTime::from_timestamp_nanos(*time)
        ),
        Err(error) => {
            target.ping()?;
            format!("{group} was imported earlier, but could not be checked: {error}")
        }
    };
    let reimport = "add -reimport to import all groups again, which brings deleted points back";
    match (is_same_source, options.ignore_missing) {
        (true, true) => record.notes.push(problem),
        (true, false) => {
            record
                .data_loss_messages
                .push(format!("{problem}; add -ignore-missing to accept that, or {reimport}"));
        }
        (false, _) => record.data_loss_messages.push(format!(
            "{problem}; its source files have changed or moved, and were not read; {reimport}"
        )),
    }
    Ok(Some(Resumed { record, is_intact: false }))
}

/// Returns a sample that queries do not find. Names that InfluxQL cannot express are not looked up.
fn find_absent<'a>(
    samples: &'a [SamplePoint],
    group: &SourceGroup,
    target: &AdminClient,
) -> Result<Option<&'a SamplePoint>> {
    for sample in samples {
        let Some(key) = as_query_text(&sample.key) else { continue };
        let fields = sample.fields.iter().filter_map(|it| as_query_text(it)).filter(|it| !is_reserved(it));
        let time = TimeRange::new(sample.time, sample.time.saturating_add(1));
        for fields in Vec::from_iter(fields).chunks(FIELDS_PER_QUERY) {
            if times_on_target(key, fields, time, group, target)?.is_empty() {
                return Ok(Some(sample));
            }
        }
    }
    Ok(None)
}
