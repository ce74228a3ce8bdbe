//! The schema that a Graphite listener stores without templates: each dotted path is a measurement with one
//! series, no tags and the field `value`. It is sent as line protocol, so that writes are acknowledged.

use super::generator::{Generator, Request, batch_lines};
use super::signal::{Shape, Signal};
use crate::workload::Random;

pub const INTERVAL_SECONDS: i64 = 60;

const ROUTES_PER_HOST: usize = 40;
const STATISTICS: [&str; 5] = ["lower", "mean", "median", "upper", "upper_90"];

pub fn host_name(host: usize) -> String {
    format!("app-{host:04}")
}

/// The StatsD timers of a fleet of web servers.
pub struct Timers {
    random: Random,
    paths: Vec<(String, Signal)>,
}

impl Timers {
    pub fn new(hosts: usize, mut random: Random) -> Self {
        let mut paths = Vec::new();
        for host in (0..hosts).map(host_name) {
            for route in 0..ROUTES_PER_HOST {
                paths.extend(STATISTICS.map(|statistic| {
                    let signal = Signal::new(Shape::noise(4_000.0).decimals(2), &mut random);
                    (format!("stats.timers.{host}.http.route_{route}.{statistic}"), signal)
                }));
            }
        }
        Self { random, paths }
    }
}

impl Generator for Timers {
    fn samples_per_cycle(&self) -> u64 {
        self.paths.len() as u64
    }

    fn next_cycle(&mut self, start_ns: i64) -> Vec<Request> {
        let (paths, random) = (self.paths.iter_mut(), &mut self.random);
        let lines = paths.map(|(path, signal)| format!("{path} value={} {start_ns}\n", signal.next(random)));
        batch_lines(&Vec::from_iter(lines))
    }
}
