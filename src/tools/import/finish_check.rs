//! Refuses `-finish` before the data import, because continuous queries compute their missed windows once.
//!
//! Neither the target's shard groups nor the work directory show what was imported: forwarded writes create
//! groups too, and the import may have used another directory. The check therefore looks up points of the
//! source on the target. It takes the oldest ones that the queries need, because forwarding misses those.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::model::{TimeRange, series_key};
use tidemark_influxql::{quote_ident, quote_string};
use tidemark_line_protocol::KeyReader;
use tidemark_meta::ClusterMeta;

use super::archives::unpack;
use super::convert::loss_messages;
use super::merged_input::{Diagnostics, Inputs, Series};
use super::series_reader::{Reader, spans};
use super::source::{Source, SourceGroup};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::NeededPoints;
use crate::common::units::now_ns;
use crate::common::work_dir::WorkDir;

/// The series that are looked up per measurement and shard group. Each costs one query.
const SAMPLES_MAX: usize = 32;

/// The oldest needed value of a series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    time: i64,
    key: String,
    field: String,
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
    for group in source.groups.iter().filter(|it| !it.is_empty() && !incomplete.contains(&it.name())) {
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
            return Err(format!(
                "nothing was changed, because continuous queries need data that has not been imported, such \
                 as field {field:?} of {key:?} at {:?} in {}.{}; run the command without -finish first, or \
                 add -ignore-missing if you deleted that data or do not need it",
                chrono::DateTime::from_timestamp_nanos(time),
                group.database,
                group.policy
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
    let cutoff = policy.map_or(i64::MIN, |policy| policy.retention_cutoff(now_ns()));
    let retained = TimeRange::new(group.start.max(cutoff), group.end);
    if retained.is_empty() {
        return Ok(None);
    }
    // The work directory recognizes the files by this form of name, which is that of an import task.
    let (name, mut diagnostics) = (format!("{}-0-0", group.id), Diagnostics::default());
    let unpacked = unpack(&group.shards, work, &name, &mut diagnostics)?;
    let inputs = Inputs::open(&unpacked.shards, &work.path().join(&name), &mut diagnostics)?;
    let samples = take_samples(&inputs, needed, retained, &mut diagnostics);
    if let Some(message) = loss_messages(&diagnostics, &unpacked).into_iter().next() {
        return Err(message);
    }
    for sample in samples {
        if policy.is_none() || !is_on_target(&sample, group, target)? {
            return Ok(Some(sample));
        }
    }
    Ok(None)
}

/// Returns the oldest samples of each needed measurement within `time`.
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
        let first = spans.find_map(|span| first_value(&mut reader, &series, span, diagnostics));
        let Some((time, field)) = first else { continue };
        let oldest = samples.entry(name.into_owned()).or_default();
        oldest.insert(Sample { time, key: key.to_owned(), field: field.to_owned() });
        if oldest.len() > SAMPLES_MAX {
            oldest.pop_last();
        }
    }
    samples.into_values().flatten().collect()
}

/// Returns the time and the field of a series' oldest value within `span`.
fn first_value<'a>(
    reader: &mut Reader<'_>,
    series: &'a Series<'_>,
    span: TimeRange,
    diagnostics: &mut Diagnostics,
) -> Option<(i64, &'a str)> {
    let per_field = series.fields.iter().filter_map(|field| {
        let name = as_query_text(&field.name).filter(|name| *name != "time")?;
        let field_type = field.parts.iter().rev().find_map(|part| part.values.type_within(span))?;
        let values = reader.read_field(series, field, span, field_type, &mut Vec::new(), diagnostics);
        Some((*values.times.first()?, name))
    });
    per_field.min()
}

/// Returns `None` for a name that InfluxQL may be unable to express.
fn as_query_text(name: &[u8]) -> Option<&str> {
    str::from_utf8(name).ok().filter(|name| !name.contains(char::is_control))
}

fn is_on_target(sample: &Sample, group: &SourceGroup, target: &AdminClient) -> Result<bool> {
    let (key, text) = (sample.key.as_bytes(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
    let conditions = Vec::from_iter(series_key::tags(key).map(|(name, value)| {
        format!(" AND {}::tag = {}", quote_ident(&text(&name)), quote_string(&text(&value)))
    }));
    let from = [&group.database, &group.policy, &text(&series_key::measurement(key))];
    let response = target.select(&format!(
        "SELECT {}::field FROM {} WHERE time = {}{} GROUP BY *",
        quote_ident(&sample.field),
        from.map(|name| quote_ident(name)).join("."),
        sample.time,
        conditions.concat()
    ))?;
    // Series with further tags match too.
    let mut found = response.results.iter().flat_map(|result| &result.series);
    Ok(found.any(|it| it.tags.values().filter(|value| **value != "").count() == conditions.len()))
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
            "{count} shard groups of the source are not on the server; to import them, run without -finish"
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
