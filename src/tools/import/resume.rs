//! Decides which tasks of an earlier run must not run again.
//!
//! Repeating a task brings back the points that were deleted since it ran, so only `-reimport` or a changed
//! source does that. The task's values must not count as imported if they were dropped, however. A name
//! proves nothing, because any write creates it again, so the check looks up one value of each field.

use std::collections::BTreeMap;

use tidemark_engine::model::{ShardGroupId, TimeRange};
use tidemark_meta::ClusterMeta;

use super::convert::ImportTask;
use super::legacy_records::is_unverified;
use super::lookup::{as_query_text, is_reserved, times_on_target};
use super::source::{Source, SourceGroup};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::work_dir::{RecordedTask, SamplePoint, TaskRecord, WorkDir};

/// Keeps a statement short, although a point may have thousands of fields.
const FIELDS_PER_QUERY: usize = 100;

#[derive(Default)]
pub(super) struct Resumed {
    /// The earlier result, unless the task must run.
    pub record: Option<TaskRecord>,
    /// Says that the target may lack values of the task, if that is not an error.
    pub note: Option<String>,
}

/// Checks the result of an earlier run of `task`, if there is one.
pub(super) fn resume(
    task: &ImportTask,
    target: &AdminClient,
    work: &WorkDir,
    ignore_missing: bool,
) -> Result<Resumed> {
    let Some((mut record, Some(completion))) = work.load_record(&task.recorded_name(work))? else {
        return Ok(Resumed::default());
    };
    let (group, has_same_files) = (task.group.name(), record.fingerprint == task.group.fingerprint());
    let is_unverified = is_unverified(task, &record, &completion, work);
    let problem = match find_absent(&completion.samples, &task.group, target) {
        Ok(_) if is_unverified && has_same_files => Some(
            "could not be checked: a source file, or a list of skipped values in the work directory, is \
             damaged or missing"
                .to_owned(),
        ),
        Ok(_) if is_unverified => Some(
            "an earlier release's record does not match this source (for another server, use another -work)"
                .to_owned(),
        ),
        Ok(absent) => absent.map(|SamplePoint { key, time, .. }| {
            format!(
                "values were gone when this run began, such as fields of {:?} at {:?}",
                String::from_utf8_lossy(key),
                chrono::DateTime::from_timestamp_nanos(*time)
            )
        }),
        Err(error) => target.ping().map(|()| Some(format!("could not be checked: {error}")))?,
    };
    let mut note = problem.map(|problem| format!("{group} was imported earlier, but {problem}"));
    if let Some(problem) = note.take_if(|_| !ignore_missing) {
        let caveat = match has_same_files {
            true => "",
            false if is_unverified => "; the deleted points of this group return with either flag",
            false => "; if this group has changed in the source, its deleted points return with either flag",
        };
        record.data_loss_messages.push(format!(
            "{problem}; add -ignore-missing to accept that, or -reimport to import all groups again, which \
             brings deleted points back{caveat}"
        ));
        return Ok(Resumed { record: Some(record), note });
    }
    Ok(Resumed { record: has_same_files.then_some(record), note })
}

/// Returns a predicate for the tasks that import one of `groups`, or may do so if their server is unknown.
fn is_task_of(groups: &[SourceGroup], meta: &ClusterMeta) -> impl Fn(&RecordedTask) -> bool {
    let groups = BTreeMap::from_iter(groups.iter().filter(|it| !it.is_empty()).map(|it| (it.id, it)));
    move |task| {
        let group = groups.get(&task.source_group).filter(|group| may_share_server(task, group));
        let policy = group.and_then(|group| meta.retention_policy(&group.database, &group.policy));
        policy.is_some_and(|policy| policy.shard_groups.get(ShardGroupId(task.target_group)).is_some())
    }
}

fn may_share_server(task: &RecordedTask, group: &SourceGroup) -> bool {
    task.server_id.is_none_or(|id| id == group.server_id)
}

/// Marks all tasks of `source` as not completed.
pub(super) fn reset_tasks(source: &Source, work: &WorkDir, meta: &ClusterMeta) -> Result<()> {
    let Some(SourceGroup { server_id, .. }) = source.groups.first() else { return Ok(()) };
    // A record of an unknown server stays, because another source may need it. The new one takes precedence.
    let mut tasks = work.recorded_tasks()?.into_iter().filter(is_task_of(&source.groups, meta));
    tasks.try_for_each(|task| work.reset_task(&task.name_for(*server_id), &task.name))
}

/// Deletes the records whose target group is gone. Also deletes all records of one source server, if its
/// `finished` groups cover them. Returns the remaining tasks, which an unfinished import may need.
pub(super) fn prune_records(
    work: &WorkDir,
    finished: &[SourceGroup],
    meta: &ClusterMeta,
) -> Result<Vec<RecordedTask>> {
    let (mut obsolete, mut needed): (Vec<_>, Vec<_>) = work.recorded_tasks()?.into_iter().partition(|task| {
        // A lagging node does not know the newest groups.
        task.target_group <= meta.last_shard_group_id
            && meta.live_group(ShardGroupId(task.target_group)).is_none()
    });
    // Backups of one server share records, so an unfinished import of a larger one needs all of them.
    let has_same_server = |task: &RecordedTask| finished.first().is_some_and(|it| may_share_server(task, it));
    let is_finished = is_task_of(finished, meta);
    // Equal checksums do not prove that a record of an unknown server is from this one.
    let is_own = |task: &RecordedTask| task.server_id.is_some();
    if needed.iter().filter(|task| has_same_server(task)).all(|task| is_own(task) && is_finished(task)) {
        obsolete.extend(needed.extract_if(.., |task| has_same_server(task)));
    }
    work.remove_tasks(&obsolete.into_iter().map(|task| task.name).collect())?;
    Ok(needed)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_keeps_the_records_of_groups_that_are_newer_than_the_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let work = WorkDir::open(&dir.path().join("work")).unwrap();
        for name in ["1-1-0", "2-2-0"] {
            work.save_record(name, &TaskRecord::default(), None).unwrap();
        }
        let meta = ClusterMeta { last_shard_group_id: 1, ..ClusterMeta::default() };
        assert_eq!(prune_records(&work, &[], &meta).unwrap().len(), 1);
        assert_eq!(Vec::from_iter(work.recorded_tasks().unwrap().into_iter().map(|it| it.name)), ["2-2-0"]);
    }
}
