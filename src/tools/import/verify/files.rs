//! Compares the files of a stopped InfluxDB or of a backup, which are read as the import reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use tidemark_engine::data::Column;
use tidemark_influxql::ast::{self, MeasurementName, Statement};
use tidemark_influxql::parse_statement;
use tidemark_line_protocol::KeyReader;
use tidemark_model::{TimeRange, series_key};

use super::compare::{Collector, Comparison, Part, Point, Side, Values, span};
use super::report::Report;
use super::server::Server;
use super::{Mode, Verdict};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::metadata::{ContinuousQuery, Database, look_back};
use crate::common::temp_dir::TempDir;
use crate::import::merged_input::{Diagnostics, Inputs, Series, Values as Stored};
use crate::import::series_reader::{Reader, spans};
use crate::import::source::{Source, SourceGroup};

/// Compares `groups` with the target. If they are all of the source's, the times between them are compared
/// too. Temporary files go into the directory `scratch`. `is_complete` is false if the command has reported
/// something as missing, which changes the summary but not the verdict.
pub(crate) fn files(
    source: &Source,
    groups: &[&SourceGroup],
    client: &AdminClient,
    scratch: &Path,
    mode: Mode,
    is_complete: bool,
) -> Result<Verdict> {
    let (target, mut report) = (Server::new(&client.connection, false), Report::new(mode));
    report.follows_missing = !is_complete;
    let selected = BTreeSet::from_iter(groups.iter().map(|group| group.id));
    let is_whole = source.importable_groups().all(|group| selected.contains(&group.id));
    for database in source.schema.databases.iter().filter(|it| it.name != MONITOR_DATABASE) {
        for policy in &database.policies {
            let names = [database.name.as_str(), &policy.name];
            let groups =
                Vec::from_iter(groups.iter().copied().filter(|it| [&it.database, &it.policy] == names));
            let comparison = Comparison::new((client, &target), names, policy.duration, &mut report)?;
            let queries = source.schema.queries().filter(|_| mode == Mode::Superset);
            let recomputed =
                Vec::from_iter(queries.filter_map(|(database, it)| Recomputed::new(database, it, names)));
            compare_policy(comparison, (&groups, is_whole), &recomputed, scratch)?;
        }
    }
    Ok(report.print(false))
}

/// Returns the time of the newest value in the latest shard groups, if they can be read.
pub(crate) fn newest_time(source: &Source) -> Option<i64> {
    let (scratch, latest) = (TempDir::new().ok()?, source.importable_groups().next()?.start);
    let ends = source.importable_groups().filter(|group| group.end > latest).filter_map(|group| {
        let extent = Files::open(&[group], scratch.path()).ok()?.survey(&mut BTreeSet::new(), 0..0);
        (!extent.is_empty()).then(|| extent.end - 1)
    });
    ends.max()
}

fn compare_policy(
    mut comparison: Comparison<'_>,
    (groups, is_whole): (&[&SourceGroup], bool),
    recomputed: &[Recomputed],
    scratch: &Path,
) -> Result<()> {
    // A group can have values outside its time range.
    let mut extents = Vec::new();
    for &group in groups.iter().rev() {
        comparison.boundaries.extend([group.start, group.end]);
        let mut files = Files::open(&[group], scratch)?;
        let extent = files.survey(&mut comparison.measurements, group.start..group.end);
        files.report_problems(comparison.report);
        extents.push((group, TimeRange::new(extent.start, extent.end)));
    }
    let groups_in = |window: &TimeRange| {
        let mut groups = Vec::from_iter(extents.iter().filter(|it| it.1.overlaps(window)).map(|it| it.0));
        // As in the import, the value of the group that covers its time wins.
        groups.sort_by_key(|group| group.time_range().overlaps(window));
        groups
    };
    let (mut windows, ids) =
        (comparison.windows(), |window| Vec::from_iter(groups_in(&window).iter().map(|it| it.id)));
    windows.retain(|window| is_whole || groups.iter().any(|group| group.time_range().overlaps(window)));
    for windows in windows.chunk_by(|first, second| ids(*first) == ids(*second)) {
        let mut files = Files::open(&groups_in(&windows[0]), scratch)?;
        // The survey has reported these.
        files.diagnostics = Diagnostics::default();
        for window in windows {
            let mut parts = comparison.parts(*window);
            for part in &mut parts {
                let starts = recomputed.iter().filter(|it| it.writes(&part.measurement)).map(|it| it.start);
                part.time.end = starts.fold(part.time.end, i64::min);
            }
            comparison.narrow(&mut files, parts, examine)?;
        }
        files.report_problems(comparison.report);
    }
    Ok(())
}

fn examine(comparison: &mut Comparison<'_>, files: &mut Files, parts: &[Part]) -> Result<()> {
    for (part, old, new) in comparison.read_both::<Values>(files, parts)? {
        for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(name))) {
            let values = [old.get(name), new.get(name)];
            if values[0] != values[1] {
                comparison.report.add(part, 1, name, values);
            }
        }
    }
    Ok(())
}

struct Files {
    inputs: Inputs,
    diagnostics: Diagnostics,
}

impl Files {
    /// The values of a later group take precedence.
    fn open(groups: &[&SourceGroup], scratch: &Path) -> Result<Self> {
        let shards = Vec::from_iter(groups.iter().flat_map(|group| &group.shards).cloned());
        let mut diagnostics = Diagnostics::default();
        Ok(Self { inputs: Inputs::open(&shards, scratch, &mut diagnostics)?, diagnostics })
    }

    /// Adds the measurements to `names`, and returns `extent` widened to the times of all values.
    fn survey(&mut self, names: &mut BTreeSet<Vec<u8>>, mut extent: Range<i64>) -> Range<i64> {
        let (mut series, mut keys) = (Series::default(), KeyReader::default());
        let mut cursor = self.inputs.series_cursor(&mut self.diagnostics);
        let mut widen = |time: i64| extent = span(&extent, &(time..time.saturating_add(1)));
        while cursor.next(&mut series, &mut self.diagnostics) {
            match keys.canonical(&series.key) {
                Some(key) => _ = names.insert(series_key::measurement(key).into_owned()),
                None => self
                    .diagnostics
                    .data_loss_messages
                    .push(format!("invalid series key {}", series.key.escape_ascii())),
            }
            for part in series.fields.iter().flat_map(|field| &field.parts) {
                match &part.values {
                    Stored::Blocks { entries, .. } => {
                        entries.iter().flat_map(|it| [it.min_time, it.max_time]).for_each(&mut widen)
                    }
                    Stored::Wal(runs) => runs.iter().flat_map(|it| &it.times).copied().for_each(&mut widen),
                }
            }
        }
        extent
    }

    fn report_problems(&mut self, report: &mut Report) {
        let Diagnostics { corruptions, data_loss_messages, .. } = std::mem::take(&mut self.diagnostics);
        let messages = corruptions.iter().map(ToString::to_string).chain(data_loss_messages);
        BTreeSet::from_iter(messages).into_iter().for_each(|it| report.fail(self.inputs.name_archives(it)));
    }
}

impl Side for Files {
    const IS_STATIC: bool = true;

    fn read<T: Collector>(&mut self, parts: &[Part]) -> Result<Vec<Result<T>>> {
        let (mut states, mut wanted) =
            (vec![T::default(); parts.len()], BTreeMap::<&[u8], Vec<usize>>::new());
        parts.iter().enumerate().for_each(|(at, part)| wanted.entry(&part.measurement).or_default().push(at));
        let (mut reader, diagnostics) = (Reader::new(&self.inputs), &mut self.diagnostics);
        let (mut cursor, mut series, mut keys) =
            (self.inputs.series_cursor(diagnostics), Series::default(), KeyReader::default());
        while cursor.next(&mut series, diagnostics) {
            let Some(key) = keys.canonical(&series.key) else { continue };
            for &at in wanted.get(&*series_key::measurement(key)).into_iter().flatten() {
                let (part, state) = (&parts[at], &mut states[at]);
                for span in spans(&series, TimeRange::new(part.time.start, part.time.end)) {
                    for stored in &series.fields {
                        let mut types = stored.parts.iter().filter_map(|it| it.values.type_within(span));
                        let Some(newest) = types.next_back() else { continue };
                        let (field, mut others) = (&stored.name, Vec::new());
                        let read = reader.read_field(&series, stored, span, newest, &mut others, diagnostics);
                        // The import skips the values of other types, so they must show as missing.
                        let mut others = BTreeMap::from_iter(others);
                        others.retain(|time, _| read.times.binary_search(time).is_err());
                        let column = Column { data: read.values, present: None };
                        let values =
                            read.times.into_iter().zip((0..column.len()).flat_map(|row| column.get(row)));
                        for (time, value) in values.chain(others) {
                            part.offer(&Point { key, field, time, value: &value }, state);
                        }
                    }
                }
            }
        }
        Ok(states.into_iter().map(Ok).collect())
    }
}

/// The results that `-finish` computes again for a continuous query.
struct Recomputed {
    measurements: Vec<MeasurementName>,
    start: i64,
}

impl Recomputed {
    /// Returns `None` unless the query writes to the policy `names`.
    fn new(database: &Database, query: &ContinuousQuery, names: [&str; 2]) -> Option<Self> {
        let Ok(Statement::CreateContinuousQuery(create)) = parse_statement(&query.query) else { return None };
        let into = &create.select.target.as_ref()?.measurement;
        let policy = into.retention_policy.as_ref().unwrap_or(&database.default_policy);
        let sources = create.select.sources.iter().filter_map(|source| match source {
            ast::Source::Measurement(it) if into.name == MeasurementName::BackReference => {
                Some(it.name.clone())
            }
            _ => None,
        });
        let measurements = sources.chain([into.name.clone()]).collect();
        let start = query.run.as_ref()?.last_run.saturating_sub(look_back(&create)? - 1);
        ([into.database.as_ref().unwrap_or(&database.name), policy] == names)
            .then_some(Self { measurements, start })
    }

    fn writes(&self, measurement: &[u8]) -> bool {
        self.measurements.iter().any(|name| match name {
            MeasurementName::Name(name) => name.as_bytes() == measurement,
            MeasurementName::Regex(regex) => regex.compile().is_ok_and(|it| it.is_match(measurement)),
            MeasurementName::BackReference => false,
        })
    }
}
