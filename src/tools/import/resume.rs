//! Decides which tasks of an earlier run must not run again.
//!
//! Repeating a task brings back the points that were deleted since it ran, so only `-reimport` or a changed
//! source does that. The task's values must not count as imported if they were dropped, however. A name
//! proves nothing, because any write creates it again, so the check looks up one value of each field.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::model::{ShardGroupId, TimeRange};
use tidemark_meta::ClusterMeta;

use super::convert::ImportTask;
use super::lookup::{as_query_text, is_reserved, times_on_target};
use super::source::{Source, SourceGroup};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::work_dir::{SamplePoint, TaskRecord, WorkDir};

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
    let Some((mut record, Some(completion))) = work.load_record(&task.name())? else {
        return Ok(Resumed::default());
    };
    let problem = match find_absent(&completion.samples, &task.group, target) {
        Ok(absent) => absent.map(|SamplePoint { key, time, .. }| {
            format!(
                "values were gone when this run began, such as fields of {:?} at {:?}",
                String::from_utf8_lossy(key),
                chrono::DateTime::from_timestamp_nanos(*time)
            )
        }),
        Err(error) => target.ping().map(|()| Some(format!("could not be checked: {error}")))?,
    };
    let (group, has_same_files) = (task.group.name(), record.fingerprint == task.group.fingerprint());
    let mut note = problem.map(|problem| format!("{group} was imported earlier, but {problem}"));
    if let Some(problem) = note.take_if(|_| !ignore_missing) {
        let caveat = match has_same_files {
            true => "",
            false => "; if this group has changed in the source, its deleted points return with either flag",
        };
        record.data_loss_messages.push(format!(
            "{problem}; add -ignore-missing to accept that, or -reimport to import all groups again, which \
             brings deleted points back{caveat}"
        ));
        return Ok(Resumed { record: Some(record), note });
    }
    if completion.samples.is_empty() && record.measurements.iter().any(|totals| totals.values > 0) {
        note = Some(format!("{group} was imported by an earlier release, and was not checked for deletes"));
    }
    Ok(Resumed { record: has_same_files.then_some(record), note })
}

/// Marks all tasks of `source` as not completed. Another source may have the same shard group ids, so the
/// retention policy must match too. Sources that agree in both share their records.
pub(super) fn reset_tasks(source: &Source, work: &WorkDir, meta: &ClusterMeta) -> Result<()> {
    let groups = BTreeMap::from_iter(source.groups.iter().map(|group| (group.id, group)));
    for (name, group, target) in work.recorded_tasks()? {
        let policy = groups.get(&group).and_then(|it| meta.retention_policy(&it.database, &it.policy));
        if policy.is_some_and(|policy| policy.shard_groups.get(ShardGroupId(target)).is_some()) {
            work.reset_task(&name)?;
        }
    }
    Ok(())
}

/// Deletes the records of the `finished` tasks, and of those whose target group is gone. Returns whether any
/// remain, which an unfinished import then needs to resume.
pub(super) fn prune_records(work: &WorkDir, finished: &BTreeSet<String>, meta: &ClusterMeta) -> Result<bool> {
    let (obsolete, needed): (Vec<_>, Vec<_>) =
        work.recorded_tasks()?.into_iter().partition(|(name, _, target)| {
            // The import may have created groups since `meta` was read.
            let is_known = *target <= meta.last_shard_group_id;
            finished.contains(name) || is_known && meta.live_group(ShardGroupId(*target)).is_none()
        });
    work.remove_tasks(&obsolete.into_iter().map(|(name, ..)| name).collect())?;
    Ok(!needed.is_empty())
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
        assert!(prune_records(&work, &BTreeSet::new(), &meta).unwrap());
        assert_eq!(work.recorded_tasks().unwrap(), [("2-2-0".to_owned(), 2, 2)]);
    }
}
