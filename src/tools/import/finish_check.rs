//! Refuses `-finish` before the data import, because continuous queries compute their missed windows once.
//!
//! Neither the target's shard groups nor the work directory show what was imported: forwarded writes create
//! groups too, and the import may have used another directory. The check therefore looks up the needed values
//! of some series on the target. It takes the series with the oldest values, because forwarding misses those.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::model::{TimeRange, series_key};
use tidemark_line_protocol::KeyReader;
use tidemark_meta::ClusterMeta;

use super::archives::unpack;
use super::convert::loss_messages;
use super::lookup::{as_query_text, is_reserved, times_on_target};
use super::merged_input::{Diagnostics, FieldParts, Inputs, Series};
use super::series_reader::{Reader, spans};
use super::source::{Source, SourceGroup};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::NeededPoints;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::pinned_names::PinnedNames;
use crate::common::work_dir::WorkDir;

/// The series that are looked up per measurement and shard group.
const SAMPLES_MAX: usize = 32;

/// Keeps a response small, and within the usual values of `max-row-limit`.
const VALUES_PER_QUERY: usize = 1_000;

/// A value in the source.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    time: i64,
    key: String,
    field: String,
}

/// Fails if the target lacks a database or policy of the source, unless it was imported and dropped.
/// With `ignore_missing`, one database of the source is enough to show that this is the right server.
pub(super) fn check_containers(
    source: &Source,
    meta: &ClusterMeta,
    work: &WorkDir,
    ignore_missing: bool,
) -> Result<()> {
    // Renames of pinned objects have already been refused.
    let (pinned, mut absent) = (PinnedNames::load(work)?, Vec::new());
    let databases = source.schema.databases.iter().filter(|it| it.name != MONITOR_DATABASE);
    let has_any = databases.clone().any(|it| meta.database(&it.name).is_some());
    for database in databases {
        let Some(info) = meta.database(&database.name) else {
            if !pinned.contains(&database.name, None) {
                absent.push(format!("database {}", database.name));
            }
            continue;
        };
        for policy in &database.policies {
            if info.retention_policy(&policy.name).is_none()
                && !pinned.contains(&database.name, Some(&policy.name))
            {
                absent.push(format!("retention policy {}.{}", database.name, policy.name));
            }
        }
    }
    if absent.is_empty() || ignore_missing && has_any {
        return Ok(());
    }
    let alternative = if has_any { "; to do without them, add -ignore-missing" } else { "" };
    Err(format!(
        "nothing was changed, because the server lacks {}; check -host\n\
         if you renamed any, rename them back for -finish{alternative}\n\
         if this source has not been imported, run the command without -finish first; that brings back \
         deleted points, and dropped users, databases and policies",
        absent.join(", ")
    ))
}

/// Fails if the target lacks points that the missed windows of a new query need. The `incomplete` groups are
/// reported separately.
pub(super) fn check_imported(
    source: &Source,
    target: &AdminClient,
    meta: &ClusterMeta,
    work: &WorkDir,
    incomplete: &BTreeSet<String>,
) -> Result<()> {
    let needed = source.schema.needed_points(meta);
    for group in source.groups.iter().filter(|it| !it.is_empty() && !incomplete.contains(&it.unique_name())) {
        let range = group.required_range();
        let needed = Vec::from_iter(needed.iter().filter(|needed| needed.overlaps(&range)));
        if needed.is_empty() {
            continue;
        }
        let absent = find_absent(group, &needed, target, meta, work).map_err(|error| {
            format!(
                "failed to check that {} was imported: {error}; nothing was changed; fix that and run the \
                 same command again, or add -ignore-missing to skip the check",
                group.name()
            )
        })?;
        if let Some(Sample { time, key, field }) = absent {
            let time = chrono::DateTime::from_timestamp_nanos(time);
            return Err(format!(
                "nothing was changed, because continuous queries need values that the server lacks, such as \
                 field {field:?} of {key:?} at {time:?} in {}.{}\n\
                 if this source has not been imported, run the command without -finish first\n\
                 if the import skipped them or you deleted them, add -ignore-missing; another import would \
                 bring deleted points back",
                group.database, group.policy
            ));
        }
    }
    Ok(())
}

/// Returns a needed value of `group` that the target lacks, and that its retention policy would keep.
fn find_absent(
    group: &SourceGroup,
    needed: &[&NeededPoints],
    target: &AdminClient,
    meta: &ClusterMeta,
    work: &WorkDir,
) -> Result<Option<Sample>> {
    let policy = meta.retention_policy(&group.database, &group.policy);
    let now = target.expiry_ns()?;
    let cutoff = policy.map_or(i64::MIN, |policy| policy.retention_cutoff(now));
    let retained = TimeRange::new(group.start.max(cutoff), group.end);
    if retained.is_empty() {
        return Ok(None);
    }
    if let Some(message) = group.missing().next() {
        return Err(message.clone());
    }
    // The work directory recognizes the files by this form of name, which is that of an import task.
    let (name, mut diagnostics) = (format!("{}-0-0", group.id), Diagnostics::default());
    let unpacked = unpack(&group.shards, work, &name, &mut diagnostics)?;
    let inputs = Inputs::open(&unpacked.shards, &work.path().join(&name), &mut diagnostics)?;
    let samples = take_samples(&inputs, needed, retained, &mut diagnostics);
    let absent = match policy {
        Some(_) => compare(&inputs, &samples, group, target, &mut diagnostics)?,
        None => samples.into_iter().next(),
    };
    loss_messages(&diagnostics, &unpacked).into_iter().next().map_or(Ok(absent), Err)
}

/// Returns the first needed value within `time` of the series of each measurement that have the oldest ones.
fn take_samples(
    inputs: &Inputs,
    needed: &[&NeededPoints],
    time: TimeRange,
    diagnostics: &mut Diagnostics,
) -> Vec<Sample> {
    let (mut reader, mut keys) = (Reader::new(inputs), KeyReader::default());
    let (mut cursor, mut series) = (inputs.series_cursor(diagnostics), Series::default());
    let mut samples = BTreeMap::<Vec<u8>, BTreeSet<Sample>>::new();
    while cursor.next(&mut series, diagnostics) {
        let Some(key) = keys.canonical(&series.key).and_then(as_query_text) else { continue };
        let name = series_key::measurement(key.as_bytes());
        let since = needed.iter().filter(|it| it.includes(&name)).map(|it| it.since).min();
        let Some(since) = since else { continue };
        let mut spans = spans(&series, TimeRange::new(since.max(time.start), time.end)).into_iter();
        let first = spans.find_map(|span| {
            let per_field = series.fields.iter().filter_map(|field| {
                let name = as_query_text(&field.name).filter(|name| !is_reserved(name))?;
                Some((*read_times(&mut reader, &series, field, span, diagnostics).first()?, name))
            });
            per_field.min()
        });
        let Some((time, field)) = first else { continue };
        let oldest = samples.entry(name.into_owned()).or_default();
        oldest.insert(Sample { time, key: key.to_owned(), field: field.to_owned() });
        if oldest.len() > SAMPLES_MAX {
            oldest.pop_last();
        }
    }
    samples.into_values().flatten().collect()
}

/// Looks up each sample and the later values of its field. Returns the first one that the target lacks.
fn compare(
    inputs: &Inputs,
    samples: &[Sample],
    group: &SourceGroup,
    target: &AdminClient,
    diagnostics: &mut Diagnostics,
) -> Result<Option<Sample>> {
    let samples = BTreeMap::from_iter(samples.iter().map(|sample| (sample.key.as_bytes(), sample)));
    let (mut reader, mut keys) = (Reader::new(inputs), KeyReader::default());
    let (mut cursor, mut series) = (inputs.series_cursor(diagnostics), Series::default());
    while cursor.next(&mut series, diagnostics) {
        let Some(&sample) = keys.canonical(&series.key).and_then(|key| samples.get(key)) else { continue };
        let Some(field) = series.fields.iter().find(|it| it.name == sample.field.as_bytes()) else {
            continue;
        };
        for span in spans(&series, TimeRange::new(sample.time, group.end)) {
            for times in read_times(&mut reader, &series, field, span, diagnostics).chunks(VALUES_PER_QUERY) {
                let range = TimeRange::new(times[0], times[times.len() - 1] + 1);
                let present = times_on_target(&sample.key, &[sample.field.as_str()], range, group, target)?;
                if let Some(&time) = times.iter().find(|time| !present.contains(time)) {
                    return Ok(Some(Sample { time, ..sample.clone() }));
                }
            }
        }
    }
    Ok(None)
}

fn read_times(
    reader: &mut Reader<'_>,
    series: &Series<'_>,
    field: &FieldParts<'_>,
    span: TimeRange,
    diagnostics: &mut Diagnostics,
) -> Vec<i64> {
    let field_type = field.parts.iter().rev().find_map(|part| part.values.type_within(span));
    field_type.map_or_else(Vec::new, |field_type| {
        reader.read_field(series, field, span, field_type, &mut Vec::new(), diagnostics).times
    })
}

/// Returns a note if the source has no continuous queries, because the migration drops those of InfluxDB.
pub(super) fn note_no_queries(source: &Source) -> Option<String> {
    source.schema.databases.iter().all(|database| database.continuous_queries.is_empty()).then(|| {
        "the source has no continuous queries; if you have dropped them in InfluxDB, run -finish with a \
         backup from before that, or create them again"
            .to_owned()
    })
}

/// Returns a note if the target has no shard group for some of the source's data.
pub(super) fn note_absent_groups(source: &Source, target: &ClusterMeta) -> Option<String> {
    let absent = source.groups.iter().filter(|group| {
        let policy = target.retention_policy(&group.database, &group.policy);
        !group.is_empty() && policy.is_none_or(|policy| policy.groups_in(group.time_range()).next().is_none())
    });
    let count = absent.count();
    (count > 0).then(|| {
        format!(
            "{count} shard groups of the source are not on the server under their names; unless you \
             renamed or dropped them, run without -finish to import them, which brings deleted points back"
        )
    })
}

/// Returns a note if `-finish` came before this import.
pub(super) fn note_running_queries(source: &Source, target: &ClusterMeta) -> Option<String> {
    let (database, query) = source.schema.queries().find(|(database, query)| {
        let mut existing = target.database(&database.name).into_iter().flat_map(|it| &it.continuous_queries);
        existing.any(|it| it.name == query.name)
    })?;
    Some(format!(
        "continuous queries such as {} of {} already run, and do not recompute windows for imported points; \
         if they were created before this data was first imported, recompute the windows around the end of \
         the source with SELECT INTO",
        query.name, database.name
    ))
}
