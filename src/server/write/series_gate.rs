//! Applies a database's series limit to the points of one write.
//!
//! The router asks the gate before it creates a shard group or a batch, so a dropped point reaches no WAL,
//! index or replica. Hints, repairs and restores do not pass through a router.

use std::cell::Cell;
use std::sync::Arc;

use tidemark_engine::data::DatabaseId;
use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};
use tidemark_meta::{DatabaseInfo, ShardGroupInfo, Stop, StopKind};

use super::error::WriteError;
use crate::cores::Cores;
use crate::cores::known_series::KnownSeries;
use crate::cores::series_watch::SeriesWatch;

pub(crate) struct SeriesGate {
    database: Arc<DatabaseInfo>,
    /// `None` until core 0 has seen the limit.
    watch: Option<Arc<SeriesWatch>>,
    /// The dropped points, and how many of them were reported to the watch.
    dropped: u64,
    reported: u64,
    /// The reason for the first dropped point.
    drop_reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accept,
    /// The series is new to the stop at this position.
    Drop(usize),
    /// The series may be known, but this node has yet to list those. The client must retry.
    Defer,
}

impl SeriesGate {
    /// Returns `None`, without calling `watch`, if the database has no limit.
    #[inline]
    pub(crate) fn new(
        database: &Arc<DatabaseInfo>,
        watch: impl FnOnce(DatabaseId) -> Option<Arc<SeriesWatch>>,
    ) -> Option<Box<Self>> {
        (database.series_limit.max > 0).then(|| {
            let (database, watch) = (Arc::clone(database), watch(database.id));
            Box::new(Self { database, watch, dropped: 0, reported: 0, drop_reason: None })
        })
    }

    /// Returns the gate that a write on this core would get now.
    pub(crate) fn current(cores: &Cores, database: DatabaseId) -> Option<Box<Self>> {
        let meta = cores.view().current();
        Self::new(meta.database_by_id(database)?, |id| cores.series_watches().get(cores.this(), id))
    }

    pub(crate) fn database(&self) -> DatabaseId {
        self.database.id
    }

    /// Returns whether the known series of a stop have yet to be listed.
    pub(crate) fn may_defer(&self) -> bool {
        self.stops().iter().any(|stop| !self.known().is_some_and(|known| known.covers(stop)))
    }

    /// Returns whether a point may be routed, and records the outcome.
    #[inline]
    pub(super) fn admit(&mut self, point: &Point<'_>) -> bool {
        if !self.stops().is_empty() && !self.passes_stops(point) {
            return false;
        }
        if let Some(watch) = &self.watch {
            watch.sketch.add(point.hash);
        }
        true
    }

    #[inline(never)]
    fn passes_stops(&mut self, point: &Point<'_>) -> bool {
        match self.verdict(point) {
            Verdict::Accept => return true,
            Verdict::Drop(stop) => {
                self.dropped += 1;
                self.drop_reason = self.drop_reason.take().or_else(|| Some(self.describe(stop)));
            }
            // A write with such a point is refused before it is routed.
            Verdict::Defer => return true,
        }
        false
    }

    pub(crate) fn verdict(&self, point: &Point<'_>) -> Verdict {
        let mut verdict = Verdict::Accept;
        for (at, stop) in self.stops().iter().enumerate() {
            let required = KnownSeries::required_hash(stop, &point.layout.measurement, point.key, point.hash);
            match (required, self.known()) {
                (None, _) => {}
                (Some(hash), Some(known)) if known.contains(hash) => {}
                (Some(_), Some(known)) if known.covers(stop) => return Verdict::Drop(at),
                (Some(_), _) => verdict = Verdict::Defer,
            }
        }
        verdict
    }

    /// Returns the reason for dropping a point at the stop in this position.
    pub(crate) fn describe(&self, stop: usize) -> String {
        let (stop, text) = (&self.stops()[stop], String::from_utf8_lossy);
        let measurement = format!("measurement \"{}\" accepts no new series", text(&stop.measurement));
        let effect = match (stop.kind(), stop.tag.as_deref().map(text)) {
            (StopKind::NewMeasurements, _) => "it accepts no new measurements".to_owned(),
            (StopKind::AllSeries, _) => "it accepts no new series".to_owned(),
            (StopKind::Tag, Some(tag)) => format!("it accepts no new series with tag \"{tag}\""),
            (_, Some(tag)) => format!("{measurement}; tag \"{tag}\" has the most values"),
            (_, None) => measurement,
        };
        let DatabaseInfo { name, series_limit, .. } = &*self.database;
        format!("series limit of database \"{name}\" exceeded (limit {}): {effect}", series_limit.max)
    }

    /// Tells the watch about the dropped points, and about the batches, given as their group and number of
    /// points, that a census of the present would miss.
    pub(super) fn report<'g>(&mut self, batches: impl Iterator<Item = (&'g ShardGroupInfo, u64)>, now: i64) {
        let Some(watch) = &self.watch else { return };
        if self.dropped > self.reported {
            watch.record_dropped(self.dropped - self.reported);
            self.reported = self.dropped;
        }
        for (group, points) in batches.filter(|(group, _)| !group.range().contains(now)) {
            watch.record_written(group.id, points);
        }
    }

    /// Returns the reason for the first dropped point, and the number of dropped points.
    pub(super) fn drops(&self) -> Option<(&str, u64)> {
        Some((self.drop_reason.as_deref()?, self.dropped))
    }

    /// Returns the retryable error for a write with a deferred point.
    pub(super) fn deferral(&self) -> WriteError {
        WriteError::Busy(format!(
            "database \"{}\" has passed its series limit, and this node has yet to list the series that it \
             accepts; retry the write, and see SHOW PROBLEMS if this lasts",
            self.database.name
        ))
    }

    fn stops(&self) -> &[Stop] {
        &self.database.series_limit.stops
    }

    fn known(&self) -> Option<&KnownSeries> {
        self.watch.as_ref()?.known.as_deref()
    }
}

/// Looks for a point that the gate defers.
pub(super) struct DeferralProbe<'a> {
    pub gate: &'a SeriesGate,
    pub is_found: &'a Cell<bool>,
}

impl Sink for DeferralProbe<'_> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        self.is_found.set(self.is_found.get() || self.gate.verdict(point) == Verdict::Defer);
        SinkAction::Continue
    }

    fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
}

/// Passes on the points that the gate does not drop.
pub(super) struct Admitted<'a, S> {
    pub gate: Option<&'a SeriesGate>,
    pub sink: S,
}

impl<S: Sink> Sink for Admitted<'_, S> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        match self.gate.map(|gate| gate.verdict(point)) {
            Some(Verdict::Drop(_)) => SinkAction::Continue,
            _ => self.sink.point(point),
        }
    }

    fn reject(&mut self, line: u32, reason: &Rejection<'_>) {
        self.sink.reject(line, reason);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_line_protocol::{Parser, Points, Scratch};
    use tidemark_meta::SeriesLimit;
    use tidemark_model::{Value, series_key};

    use super::*;
    use crate::write::Writer;
    use crate::write::subscription_tap::{LineCollector, Lines};
    use crate::write::tests::{FakeBackend, fake_backend, request, rows};

    const EXCEEDED: &str = "partial write: series limit of database \"db\" exceeded (limit 10): ";

    fn stop(measurement: &str, tag: Option<&str>) -> Stop {
        Stop::new(measurement.into(), tag.map(Vec::from), 0)
    }

    /// Returns a writer whose database has `stops`. A census has found `known` for the first `listed` ones.
    fn limited(stops: &[Stop], listed: usize, known: &[&str]) -> Writer<FakeBackend> {
        let (backend, mut filter) = (fake_backend(0), KnownSeries::new(&stops[..listed], 4_096));
        known.iter().for_each(|key| filter.insert(series_key::hash(key.as_bytes())));
        let mut watch = SeriesWatch::default();
        watch.known = (listed > 0).then(|| Arc::new(filter));
        backend.set_series_limit(SeriesLimit { max: 10, stops: stops.to_vec() }, watch);
        Writer::new(backend)
    }

    fn status(writer: &Writer<FakeBackend>, key: &str) -> u16 {
        let written = block_on(writer.write_lines(&request(""), format!("{key} v=1").as_bytes()));
        written.map_or_else(|error| error.status(), |_| 204)
    }

    fn error(writer: &Writer<FakeBackend>, body: &str) -> String {
        block_on(writer.write_lines(&request(""), body.as_bytes())).expect_err("the write passed").to_string()
    }

    #[test]
    fn stop_drops_only_new_series_with_its_tag() {
        let stops = [stop("h p", Some("id")), stop("all", None), stop("unlisted", Some("id"))];
        let writer = limited(&stops, 2, &["h\\ p,a=1,id=1", "all,a=1"]);
        let check = |key: &str, expected: u16| assert_eq!(status(&writer, key), expected, "{key}");
        check("h\\ p,id=1,a=1", 204);
        check("h\\ p,a=1,id=2", 400);
        check("h\\ p,a=2", 204);
        check("other,id=2", 204);
        check("all,a=1", 204);
        check("all,a=2", 400);
        check("all", 400);
        check("unlisted,id=1", 503);
        check("unlisted,a=1", 204);
    }

    #[test]
    fn stop_of_new_measurements_accepts_new_series_of_known_ones() {
        let writer = limited(&[stop("", None)], 1, &["cpu"]);
        assert_eq!(status(&writer, "cpu,host=new"), 204);
        assert_eq!(error(&writer, "job7 v=1"), format!("{EXCEEDED}it accepts no new measurements dropped=1"));
    }

    #[test]
    fn database_wide_stops_apply_to_every_measurement() {
        let writer = limited(&[stop("", Some("pod"))], 1, &["a,pod=1"]);
        assert_eq!(["a,pod=1", "b,pod=1", "b,host=1"].map(|key| status(&writer, key)), [204, 400, 204]);
        assert!(error(&writer, "a,pod=2 v=1").contains("it accepts no new series with tag \"pod\""));
        let writer = limited(&[stop("", Some(""))], 1, &["a,pod=1"]);
        assert_eq!(["a,pod=1", "a,host=1", "b"].map(|key| status(&writer, key)), [204, 400, 400]);
    }

    #[test]
    fn rest_is_stored_and_the_error_names_the_limit_before_other_reasons() {
        let writer = limited(&[stop("m", Some("id"))], 1, &["m,id=1"]);
        let reason = "measurement \"m\" accepts no new series; tag \"id\" has the most values";
        let body = "m,time=x v=1\nm,id=2 v=1 1\nm,id=1 v=1\nm,id=3 v=1";
        assert_eq!(error(&writer, body), format!("{EXCEEDED}{reason} dropped=3"));
        assert_eq!(Vec::from_iter(rows(&writer).into_iter().map(|(key, _)| key)), ["m,id=1"]);
        assert_eq!(writer.backend().groups_created(), 1, "a dropped point must not create a group");
        assert_eq!(writer.backend().watch().take_traffic().dropped_points, 2);
    }

    #[test]
    fn deferred_write_stores_nothing() {
        let writer = limited(&[stop("m", Some("id"))], 0, &[]);
        assert_eq!(status(&writer, "other v=1\nm,id=1"), 503);
        assert!(rows(&writer).is_empty());
        assert_eq!(status(&writer, "other"), 204);
    }

    #[test]
    fn observers_see_no_dropped_point() {
        let writer = limited(&[stop("m", Some("id"))], 1, &["m,id=1"]);
        let (_, gate) = writer.policy_and_gate(&request("")).expect("no policy");
        let published = Cell::new(0);
        let publish = |lines: Lines| published.set(lines.points);
        let mut sink = Admitted { gate: gate.as_deref(), sink: LineCollector::new(u64::MAX, &publish) };
        let mut parser = Parser::new(request("").options(), Scratch::default());
        parser.step(b"m,id=1 v=1\nm,id=2 v=1\nother v=1", &mut sink, usize::MAX);
        drop(sink);
        assert_eq!(published.get(), 2);
    }

    #[test]
    fn streamed_write_passes_the_gate_unless_it_would_have_to_wait() {
        let stops = [stop("m", None)];
        assert!(limited(&stops, 0, &[]).stream_to_db().is_none());
        let writer = limited(&stops, 1, &[]);
        let mut stream = writer.stream_to_db().expect("failed to start a streaming write");
        block_on(stream.push(b"m v=1\n"));
        assert_eq!(block_on(stream.finish()).map_err(|error| error.status()), Err(400));
    }

    #[test]
    fn results_of_queries_are_exempt() {
        let (writer, mut points) = (limited(&[stop("m", None)], 1, &[]), Points::default());
        let series = points.series(b"m", std::iter::empty::<(&[u8], &[u8])>());
        points.add(series, 1, [(b"v".as_slice(), Value::Float(1.0))]);
        assert!(block_on(writer.write_points(&request(""), &points)).is_err());
        assert!(block_on(writer.write_results(&request(""), &points)).is_ok());
    }

    #[test]
    fn watch_learns_of_accepted_series_and_of_other_shard_groups() {
        let writer = limited(&[], 0, &[]);
        block_on(writer.write_lines(&request(""), b"a v=1\na v=2\nb v=1 1\nb v=1 2")).expect("write failed");
        let watch = writer.backend().watch();
        assert_eq!(watch.sketch.estimate(), 2);
        assert_eq!(Vec::from_iter(watch.take_traffic().written_groups.into_values()), [2]);
    }
}
