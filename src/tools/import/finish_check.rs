//! Refuses `-finish` before the data import, because continuous queries compute their missed windows once.
//!
//! Neither the target's shard groups nor the work directory show what was imported: forwarded writes create
//! groups too, and the import may have used another directory. The check therefore counts the needed values
//! of some series on both sides. It takes the series with the oldest values, because forwarding misses those.

use std::cmp::Reverse;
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

/// The needed values of one field of a series. Samples sort by their oldest value.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    first_time: i64,
    last_time: i64,
    count: u64,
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
        if let Some(Sample { first_time, last_time, key, field, .. }) = absent {
            let [first, last] = [first_time, last_time].map(chrono::DateTime::from_timestamp_nanos);
            return Err(format!(
                "nothing was changed, because continuous queries need values that the server lacks, such as \
                 of field {field:?} of {key:?} from {first:?} to {last:?} in {}.{}\n\
                 if this source has not been imported, run the command without -finish first\n\
                 if the import skipped them or you deleted them, add -ignore-missing; another import would \
                 bring deleted points back",
                group.database, group.policy
            ));
        }
    }
    Ok(())
}

/// Returns a sample of `group` of which the target lacks values that its retention policy would keep.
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
    if let Some(message) = group.missing().next() {
        return Err(message.clone());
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
        if policy.is_none() || count_on_target(&sample, group, target)? < sample.count {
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
        let time = TimeRange::new(since.max(time.start), time.end);
        let Some(sample) = sample_series(&mut reader, &series, key, time, diagnostics) else { continue };
        let oldest = samples.entry(name.into_owned()).or_default();
        oldest.insert(sample);
        if oldest.len() > SAMPLES_MAX {
            oldest.pop_last();
        }
    }
    samples.into_values().flatten().collect()
}

/// Returns the sample of the field that has the oldest value within `time`.
fn sample_series(
    reader: &mut Reader<'_>,
    series: &Series<'_>,
    key: &str,
    time: TimeRange,
    diagnostics: &mut Diagnostics,
) -> Option<Sample> {
    let spans = spans(series, time);
    let per_field = series.fields.iter().filter_map(|field| {
        let name = as_query_text(&field.name).filter(|name| !is_reserved(name))?;
        let field_type = field.parts.iter().rev().find_map(|part| part.values.type_within(time))?;
        let per_span = spans.iter().filter_map(|span| {
            let values = reader.read_field(series, field, *span, field_type, &mut Vec::new(), diagnostics);
            Some((*values.times.first()?, *values.times.last()?, values.times.len() as u64))
        });
        let (first_time, last_time, count) =
            per_span.reduce(|(first, _, total), (_, last, count)| (first, last, total + count))?;
        Some(Sample { first_time, last_time, count, key: key.to_owned(), field: name.to_owned() })
    });
    per_field.min_by_key(|sample| (sample.first_time, Reverse(sample.count)))
}

/// Returns `None` for a name that InfluxQL may be unable to express.
fn as_query_text(name: &[u8]) -> Option<&str> {
    str::from_utf8(name).ok().filter(|name| !name.contains(char::is_control))
}

/// Returns whether a query would take this key for something other than a tag or field.
fn is_reserved(key: &str) -> bool {
    key.eq_ignore_ascii_case("time") || key == "_name"
}

fn count_on_target(sample: &Sample, group: &SourceGroup, target: &AdminClient) -> Result<u64> {
    let (key, text) = (sample.key.as_bytes(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
    let tags = BTreeMap::from_iter(series_key::tags(key).map(|(name, value)| (text(&name), text(&value))));
    let conditions = tags
        .iter()
        .filter(|(name, _)| !is_reserved(name))
        .map(|(name, value)| format!(" AND {}::tag = {}", quote_ident(name), quote_string(value)));
    let conditions = Vec::from_iter(conditions);
    let from = [&group.database, &group.policy, &text(&series_key::measurement(key))];
    let response = target.select(&format!(
        "SELECT count({}::field) FROM {} WHERE time >= {} AND time <= {}{} GROUP BY *",
        quote_ident(&sample.field),
        from.map(|name| quote_ident(name)).join("."),
        sample.first_time,
        sample.last_time,
        conditions.concat()
    ))?;
    // Series with further tags match too.
    let exact = response.results.iter().flat_map(|result| &result.series).find(|series| {
        series.tags.iter().all(|(name, value)| *value == tags.get(name).map_or("", String::as_str))
    });
    Ok(exact.and_then(|series| series.values.first()?.get(1)?.as_u64()).unwrap_or(0))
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
