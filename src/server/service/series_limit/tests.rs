//! Runs censuses and decisions against a model of a database with a limit of 1,000.

use std::collections::BTreeSet;

use tidemark_meta::{SeriesLimit, Stop, StopKind};
use tidemark_model::series_key;

use super::census::tests::{census, census_of, limit};
use super::decide::{Decision, decide, recounted};
use super::history::History;
use crate::cores::known_series::KnownSeries;

const HOUR_NS: u64 = 3_600_000_000_000;
const PATTERNS: [&str; 4] = ["cpu,host=#", "http,dc=a,id=#", "http,dc=a,session=#", "job#"];

#[derive(Default)]
struct Model {
    limit: SeriesLimit,
    keys: BTreeSet<String>,
    history: History,
    now_ns: u64,
}

impl Model {
    fn new() -> Self {
        Self { limit: limit(&[]), ..Self::default() }
    }

    /// Writes the keys that pass the stops, takes a census, and adds its stops. Returns the open series.
    fn step(&mut self, keys: impl IntoIterator<Item = String>) -> u64 {
        let name = |key: &str| series_key::measurement(key.as_bytes()).into_owned();
        let names = BTreeSet::from_iter(self.keys.iter().map(|key| name(key)));
        let passes = |key: &String| {
            self.limit.stops.iter().all(|stop| match stop.kind() {
                StopKind::NewMeasurements => names.contains(&name(key)),
                _ => KnownSeries::required_hash(stop, &name(key), key.as_bytes(), 0).is_none(),
            })
        };
        self.keys.extend(keys.into_iter().filter(passes));
        let census = census_of(&self.limit, &self.keys);
        self.history.record(&self.limit, &census, self.now_ns);
        if let Decision::Add(stops) = decide(&self.limit, &census, &self.history) {
            for stop in stops {
                assert!(self.limit.room_for(stop.kind()) > 0 && stop.series > 0, "{stop:?}");
                self.limit.stops.push(stop);
            }
        }
        census.counts.open
    }

    /// Takes a step for each list of sizes of the [`PATTERNS`].
    fn grow(&mut self, steps: &[&[u64]], step_ns: u64) -> Vec<String> {
        for counts in steps {
            self.now_ns += step_ns;
            self.step(PATTERNS.iter().zip(*counts).flat_map(|(pattern, count)| expand(pattern, 0, *count)));
        }
        self.stops()
    }

    fn stops(&self) -> Vec<String> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let tag = |stop: &Stop| stop.tag.as_ref().map_or(String::new(), |tag| format!("/{}", text(tag)));
        self.limit.stops.iter().map(|stop| text(&stop.measurement) + &tag(stop)).collect()
    }
}

fn expand(pattern: &str, first: u64, count: u64) -> Vec<String> {
    (first..first + count).map(|at| pattern.replace('#', &at.to_string())).collect()
}

/// Like `expand`, in which `@` also takes `measurements` values.
fn spread(pattern: &str, measurements: u64, first: u64, count: u64) -> Vec<String> {
    (0..measurements).flat_map(|at| expand(&pattern.replace('@', &at.to_string()), first, count)).collect()
}

#[track_caller]
fn check(steps: &[&[u64]], expected: &[&str], case: &str) {
    assert_eq!(Model::new().grow(steps, 1), expected, "{case}");
}

#[test]
fn measurements_that_cause_the_growth_are_stopped() {
    check(&[&[0, 0], &[500, 500]], &[], "at the limit");
    check(&[&[900, 5_000]], &["http/id"], "over the limit on its own");
    check(&[&[0, 0], &[900, 5_000]], &["http/id"], "an explosion beside a new fleet");
    check(&[&[2_000, 5_000]], &["cpu/host", "http/id"], "two explosions");
    check(&[&[800, 300], &[800, 300], &[800, 300]], &[], "size is not growth");
    check(&[&[900, 0], &[900, 200]], &["http/id"], "a leak beside a large, stable measurement");
    check(&[&[0, 0], &[800, 100], &[800, 300]], &["http/id"], "a leak after a fleet has arrived");
    check(&[&[50, 0], &[50, 940], &[70, 940]], &["http/id"], "new hosts between two steps of a leak");
    check(&[&[900, 98], &[903, 100]], &[], "immaterial growth");
    check(&[&[500, 0, 0, 0], &[510, 0, 0, 600]], &[""], "IDs in the names");
}

#[test]
fn succession_of_large_measurements_is_stopped() {
    let mut model = Model::new();
    for job in 0..12 {
        model.step(expand(&format!("job{job},cpu=#"), 0, 600));
    }
    assert!(model.keys.len() <= 3_000, "{} series with {:?}", model.keys.len(), model.stops());
}

#[test]
fn second_stop_needs_another_explosion() {
    let stopped: &[u64] = &[100, 3_000];
    check(&[stopped, stopped, &[400, 9_000]], &["http/id"], "a neighbor grows");
    check(&[stopped, stopped, &[100, 0, 50]], &["http/id"], "a fixed sender");
    check(&[stopped, stopped, &[100, 0, 600]], &["http/id", "http/session"], "the ID has moved");
    check(&[stopped, stopped, &[700]], &["http/id", "cpu/host"], "a neighbor explodes");
}

#[test]
fn old_growth_fades_only_within_the_limit() {
    let stops = |steps: &[&[u64]]| Model::new().grow(steps, HOUR_NS);
    assert_eq!(stops(&[&[0, 0], &[950, 0], &[950, 0], &[950, 60]]), ["http/id"]);
    assert_eq!(stops(&[&[950, 50], &[950, 53], &[950, 56], &[950, 59], &[950, 62]]), ["http/id"]);
}

#[test]
fn new_fleet_that_gains_hosts_is_not_blamed_for_a_leak() {
    let mut model = Model::new();
    model.grow(&[&[0]], 1);
    (0..20).for_each(|at| drop(model.grow(&[&[700 + at, 45 * at]], 1)));
    assert_eq!(model.stops(), ["http/id"]);
}

#[test]
fn history_survives_a_raised_limit() {
    let mut model = Model::new();
    assert_eq!(model.grow(&[&[0], &[800], &[800, 350], &[800, 350]], 1), ["http/id"]);
    model.limit = SeriesLimit { max: 1_100, stops: Vec::new() };
    assert_eq!(model.grow(&[&[800, 350], &[801, 700]], 1), ["http/id"]);
}

#[test]
fn id_in_a_shared_tag_is_stopped_in_all_measurements() {
    for (measurements, hosts) in [(200, 300), (100, 0)] {
        let mut model = Model::new();
        model.step(expand("cpu,host=#", 0, hosts));
        for at in 0..5 {
            model.step(
                [spread("m@,pod=#", measurements, 10 * at, 10), expand("cpu,host=#", hosts + at, 1)].concat(),
            );
        }
        assert!(model.stops().contains(&"/pod".to_owned()), "{:?}", model.stops());
        assert!(model.keys.contains(&format!("cpu,host={}", hosts + 4)));
    }
}

#[test]
fn limit_holds_when_the_causes_outnumber_the_stops() {
    let mut model = Model::new();
    model.limit.max = 100;
    model.step(spread("m@,id=#", 34, 0, 110));
    assert_eq!(model.stops(), ["/id"]);
    for at in 0..40 {
        model.step(expand(&format!("m{at},tag{at}=#"), 0, 110));
    }
    assert_eq!(model.limit.room_for(StopKind::AllSeries), 0);
}

#[test]
fn ids_in_names_are_stopped_if_each_has_several_series() {
    let mut model = Model::new();
    for at in 0..8 {
        model.step((0..50).flat_map(|cpu| expand(&format!("job#,cpu={cpu}"), 20 * at, 20)));
    }
    assert!(model.stops().contains(&String::new()) && model.keys.len() <= 3_000, "{:?}", model.stops());
}

#[test]
fn stale_census_causes_no_growth() {
    let (limit, mut history) = (limit(&[]), History::default());
    for (hosts, is_current) in [(800, true), (400, false), (800, true)] {
        let mut census = census(&limit, &[("cpu,host=#", hosts), ("http,id=#", 300)]);
        census.is_current = is_current;
        history.record(&limit, &census, 0);
        assert_eq!(decide(&limit, &census, &history), Decision::Keep);
    }
}

#[test]
fn only_a_current_census_ends_stops_or_corrects_their_counts() {
    let (mut limit, history) = (limit(&["http/id"]), History::default());
    limit.stops[0].series = 5;
    assert_eq!(recounted(&limit, &census(&limit, &[("cpu", 1)]))[0].series, 0);
    let mut census = census(&limit, &[("http,id=#", 1_000)]);
    assert_eq!(decide(&limit, &census, &history), Decision::Clear);
    assert_eq!(recounted(&limit, &census)[0].series, 1_000);
    census.is_current = false;
    assert_eq!((decide(&limit, &census, &history), recounted(&limit, &census)), (Decision::Keep, Vec::new()));
}

#[test]
fn open_series_are_bounded_for_any_growth() {
    const MAX: u64 = 200;
    const SHAPES: [&str; 6] = ["a$,t$=#", "b@,t$=#", "c$x@,pod=#", "d#", "e#,cpu=@", "f@,k#=1"];
    for seed in 0..40_u64 {
        let mut draws = 0_u64;
        let mut random = |below: u64| {
            draws += 1;
            series_key::hash(&((seed << 32) | draws).to_le_bytes()) % below
        };
        let (mut model, mut shape, arrivals) = (Model::new(), String::new(), 10 + random(60));
        model.limit.max = MAX;
        model.step([]);
        for at in 0..80 {
            if at == 0 || random(8) == 0 {
                shape = SHAPES[random(6) as usize].replace('$', &random(20).to_string());
            }
            let width = if shape.contains('@') { 1 + random(arrivals) } else { 1 };
            let open = model.step(spread(&shape, width, at * arrivals, arrivals / width));
            assert!(open <= MAX * 5 / 2 + 5 * arrivals, "seed {seed}: {open} with {:?}", model.stops());
        }
    }
}
