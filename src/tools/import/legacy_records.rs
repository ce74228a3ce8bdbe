//! Upgrades the task records of release 7031218, which lack the source server, sample points and field types.
//!
//! A source adopts a record if the fingerprint matches, and gets a copy if only the checksums do. A record
//! that no source has adopted is deleted only after its target group. Samples and types are derived from the
//! source again, and are saved only if the result has the record's checksums.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};

use tidemark_cli::outln;
use tidemark_cli::server::ImportArgs;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{FieldType, ShardGroupId, series_key};
use tidemark_line_protocol::LineEndScanner;
use tidemark_line_protocol::format::put_field_key;
use tidemark_meta::ClusterMeta;

use super::convert::{ImportTask, recover_completion};
use super::source::{Source, SourceGroup};
use crate::common::work_dir::{Completion, RecordedTask, TaskRecord, WorkDir};
use crate::repository::scope::policies;
use crate::{Result, failed_to};

/// Returns the tasks that may be from `source`, each with its group.
fn candidates<'a>(source: &'a Source, work: &WorkDir) -> Result<Vec<(RecordedTask, &'a SourceGroup)>> {
    let groups = HashMap::<_, _>::from_iter(source.groups.iter().map(|group| (group.id, group)));
    let with_group = |task: RecordedTask| {
        let group = *groups.get(&task.source_group)?;
        task.server_id.is_none_or(|id| id == group.server_id).then_some((task, group))
    };
    Ok(work.recorded_tasks()?.into_iter().filter_map(with_group).collect())
}

/// Returns whether the task has a readable record that was made from exactly the files of `group`.
fn has_same_files(task: &RecordedTask, group: &SourceGroup, work: &WorkDir) -> bool {
    matches!(work.load_record(&task.name), Ok(Some((record, _))) if record.fingerprint == group.fingerprint())
}

/// Fails if a task of `source` may have imported into a retention policy that now has another name. Earlier
/// releases pinned no names, so the records are the only evidence.
pub(super) fn check_renames(
    source: &Source,
    work: &WorkDir,
    meta: &ClusterMeta,
    args: &ImportArgs,
) -> Result<()> {
    let (in_place, mut elsewhere): (Vec<_>, Vec<_>) =
        candidates(source, work)?.into_iter().partition(|(task, group)| {
            let policy = meta.retention_policy(&group.database, &group.policy);
            policy.is_some_and(|it| it.shard_groups.get(ShardGroupId(task.target_group)).is_some())
        });
    let unchanged =
        HashSet::<_>::from_iter(in_place.iter().map(|(_, group)| (&group.database, &group.policy)));
    let servers = HashSet::<_>::from_iter(work.recorded_tasks()?.iter().filter_map(|task| task.server_id));
    let mut notes = BTreeSet::new();
    // A certain rename comes first, because the advice for a suspected one would be harmful.
    elsewhere.sort_by_cached_key(|(task, group)| !has_same_files(task, group, work));
    for (task, group) in elsewhere {
        let is_certain = has_same_files(&task, group, work);
        // The run that made a copy has pinned the names, unless it was for another source.
        if !is_certain && task.server_id.is_none() && servers.iter().any(|id| has_copy(&task, *id, work)) {
            continue;
        }
        let Some((database, policy)) = overlapping_policy(&task, group, meta) else { continue };
        let completion = work.load_record(&task.name).ok().flatten().and_then(|(_, it)| it);
        let is_legacy = task.server_id.is_none() || completion.is_some_and(|it| it.is_empty());
        // If the policy has records under its own name, this one is from another server unless it matches.
        if !is_legacy || !is_certain && unchanged.contains(&(&group.database, &group.policy)) {
            continue;
        }
        if is_certain {
            return Err(format!(
                "{}.{} was renamed to {database}.{policy} during the import; rename it back and run the same \
                 command again",
                group.database, group.policy
            ));
        }
        let message = format!(
            "an earlier release's record suggests that {}.{} was renamed to {database}.{policy}; if so, \
             rename it back and run the same command again; if not, the record is from another source",
            group.database, group.policy
        );
        // `-finish` imports no points, so it may go on if there is data under the source's names.
        let own = meta.retention_policy(&group.database, &group.policy);
        if !args.finish || own.is_none_or(|it| it.groups_in(group.time_range()).next().is_none()) {
            return Err(format!(
                "{message}, so use another -work; after a rename, that would bring deleted points back"
            ));
        }
        if !args.ignore_missing {
            return Err(format!(
                "{message}, so add -ignore-missing, which also skips the check for missing points"
            ));
        }
        notes.insert(message);
    }
    notes.iter().for_each(|note| outln!("note: {note}"));
    Ok(())
}

/// Returns the database and policy that have the task's target group, if it is live and overlaps `group`.
fn overlapping_policy<'a>(
    task: &RecordedTask,
    group: &SourceGroup,
    meta: &'a ClusterMeta,
) -> Option<(&'a str, &'a str)> {
    let (database, policy) = policies(meta)
        .find(|(_, it)| it.groups_in(group.time_range()).any(|it| it.id.0 == task.target_group))?;
    Some((database.name.as_str(), policy.name.as_str()))
}

/// Assigns to `source` the records that were made from exactly its files.
pub(super) fn adopt_records(source: &Source, work: &WorkDir) -> Result<()> {
    for (task, group) in candidates(source, work)? {
        if task.server_id.is_none() && has_same_files(&task, group, work) {
            match task.name_for(group.server_id) {
                own if matches!(work.load_record(&own), Ok(Some(_))) => {
                    work.remove_tasks(&BTreeSet::from([task.name]))?
                }
                // This does nothing if the server's own record exists but is corrupt, so both are kept.
                own => work.rename_task(&task.name, &own)?,
            }
        }
    }
    Ok(())
}

/// Returns whether the server has a completed record of its own for `task`, with the same checksums.
fn has_copy(task: &RecordedTask, server_id: u64, work: &WorkDir) -> bool {
    let totals = |name: &str| {
        let (record, completion) = work.load_record(name).ok()??;
        completion.map(|_| record.measurements)
    };
    totals(&task.name).is_some_and(|original| totals(&task.name_for(server_id)) == Some(original))
}

/// Upgrades the records of `tasks` on up to `workers` threads.
pub(super) fn upgrade_records(tasks: &[ImportTask], work: &WorkDir, workers: usize) -> Result<()> {
    let (jobs, queue) = flume::unbounded();
    for task in tasks {
        let name = task.recorded_name(work);
        match work.load_record(&name)? {
            Some((record, Some(completion))) if is_unverified(task, &record, &completion, work) => {
                _ = jobs.send((task, record, completion));
            }
            _ => work.rename_task(&name, &task.name())?,
        }
    }
    if !queue.is_empty() {
        outln!("reading the source to check {} tasks that an earlier release completed", queue.len());
    }
    let run = || {
        queue.try_iter().try_for_each(|(task, record, completion)| upgrade(task, &record, &completion, work))
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..workers.min(queue.len())).map(|_| scope.spawn(run)));
        threads.into_iter().try_for_each(|thread| thread.join().expect("BUG: a worker panicked"))
    })
}

/// Returns whether the earlier result of `task` has values, but is not yet known to match the source.
pub(super) fn is_unverified(
    task: &ImportTask,
    record: &TaskRecord,
    completion: &Completion,
    work: &WorkDir,
) -> bool {
    let has_values = record.measurements.iter().any(|totals| totals.values > 0 || totals.skipped > 0);
    has_values && (completion.is_empty() || !work.has_record(&task.name()))
}

fn upgrade(task: &ImportTask, record: &TaskRecord, earlier: &Completion, work: &WorkDir) -> Result<()> {
    let name = task.recorded_name(work);
    let path = work.path().join(format!("{name}.txt"));
    let decide_types = |fields: &[FieldDefinition]| match File::open(&path) {
        _ if !earlier.is_empty() => Ok(earlier.types.clone()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(fields.to_vec()),
        file => {
            file.and_then(|it| target_types(fields, BufReader::new(it))).map_err(failed_to("read", &path))
        }
    };
    let Some(completion) = recover_completion(task, work, record, earlier, &decide_types)? else {
        return Ok(());
    };
    // Another server can have the same checksums, so the original stays.
    if name != task.name() {
        work.copy_skipped(&name, &task.name())?;
    }
    work.save_record(&task.name(), record, Some(completion))
}

/// Returns `fields` with the types that they had on the target, according to a list of skipped values.
fn target_types(fields: &[FieldDefinition], mut list: impl BufRead) -> io::Result<Vec<FieldDefinition>> {
    let mut fields = HashMap::<_, _>::from_iter(fields.iter().map(|definition| {
        let mut escaped = Vec::new();
        put_field_key(&mut escaped, &definition.field);
        ((definition.measurement.clone(), escaped), definition.clone())
    }));
    let (mut line, mut target_type) = (Vec::new(), None);
    while list.read_until(b'\n', &mut line)? > 0 {
        if line.starts_with(b"# ") {
            let is_named =
                |it: &FieldType| line.trim_ascii_end().ends_with(format!(" {} here", it.name()).as_bytes());
            target_type = (0..).map_while(FieldType::from_byte).find(is_named);
        } else if let Some((key, rest)) = split_unescaped(&line, b' ')
            && let Some((field, _)) = split_unescaped(rest, b'=')
        {
            let name = (series_key::measurement(key).into_owned(), field.to_vec());
            if let (Some(definition), Some(field_type)) = (fields.get_mut(&name), target_type) {
                definition.field_type = field_type;
            }
            // Skip the other lines of a string value.
            let (mut scanner, mut at) = (LineEndScanner::default(), 0);
            while at < line.len() && scanner.find(&line, at) == line.len() {
                at = line.len();
                list.read_until(b'\n', &mut line)?;
            }
        }
        line.clear();
    }
    Ok(fields.into_values().collect())
}

/// Splits at the first `separator` that does not follow a backslash.
fn split_unescaped(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.windows(2).position(|pair| pair[0] != b'\\' && pair[1] == separator)?;
    Some((&text[..=at], &text[at + 2..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_types_are_read_from_the_skipped_values() {
        use FieldType::{Boolean, Float, Integer};
        let list = r#"# DML
# of another type: the field is integer here
m\ n,t=x\ y a\=\ b="one \"
m\ n c=1 1
# three" 1
m\ n d=1 1
# another reason
m\ n e=NaN 1
# of another type: the field is boolean here
m\ n f="truncated"#;
        let define = |field: &str| FieldDefinition {
            measurement: "m n".into(),
            field: field.into(),
            field_type: Float,
        };
        let mut fields = target_types(&["a= b", "c", "d", "e", "f"].map(define), list.as_bytes()).unwrap();
        fields.sort();
        assert_eq!(
            Vec::from_iter(fields.iter().map(|it| it.field_type)),
            [Integer, Float, Integer, Float, Boolean]
        );
    }
}
