//! The description of a workload, from which its requests, sample count and time range follow.
//!
//! Names that queries can select, such as those of hosts and sites, are functions of an index in each
//! generator's module. They do not depend on the seed or the scale.

use std::ops::Range;

use clap::{Args, ValueEnum};

use super::generator::{Generator, Protocol, Request, SECOND_NS};
use super::{graphite, iot, logs, prometheus, telegraf};
use crate::workload::Random;

#[derive(Args, Clone)]
pub struct Workload {
    /// Type of sender.
    #[arg(long, value_enum)]
    pub kind: Kind,
    /// Multiplies the number of nodes, agents, devices or hosts.
    #[arg(long, default_value_t = 1.0, value_parser = parse_scale)]
    pub scale: f64,
    /// Intervals to send, of which the first creates the series. The default depends on the kind.
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..))]
    pub cycles: Option<u32>,
    /// Start of the first interval, as a Unix time in seconds.
    #[arg(long, default_value_t = 1_451_606_400)]
    pub start: i64,
    #[arg(long, default_value_t = 123)]
    pub seed: u64,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Remote write from a Kubernetes cluster, with long labels and pod churn.
    Prometheus,
    /// Agents with a connection each, and small gzip requests.
    Telegraf,
    /// Many devices with one line each per cycle, sent through gateways.
    Iot,
    /// Log events with string fields, which VictoriaMetrics cannot store.
    Logs,
    /// Dotted paths without tags, each of which is a measurement.
    Graphite,
}

/// The constants of a kind of workload.
pub struct Profile {
    pub protocol: Protocol,
    pub interval_seconds: i64,
    /// What the workload has many of, in the plural.
    pub source_name: &'static str,
    /// The number of sources at scale 1. With `cycles`, it yields up to three million samples.
    sources: u32,
    cycles: u32,
}

fn parse_scale(text: &str) -> Result<f64, &'static str> {
    let scale = text.parse::<f64>().ok().filter(|scale| scale.is_finite() && *scale > 0.0);
    scale.ok_or("expected a positive number")
}

impl Workload {
    pub fn profile(&self) -> Profile {
        let (protocol, interval_seconds, source_name, sources, cycles) = match self.kind {
            Kind::Prometheus => (Protocol::RemoteWrite, prometheus::INTERVAL_SECONDS, "nodes", 100, 24),
            Kind::Telegraf => (Protocol::GzipLines, telegraf::INTERVAL_SECONDS, "agents", 1_000, 15),
            Kind::Iot => (Protocol::Lines, iot::INTERVAL_SECONDS, "devices", 100_000, 10),
            Kind::Logs => (Protocol::GzipLines, logs::INTERVAL_SECONDS, "hosts", 100, 60),
            Kind::Graphite => (Protocol::Lines, graphite::INTERVAL_SECONDS, "hosts", 250, 8),
        };
        Profile { protocol, interval_seconds, source_name, sources, cycles }
    }

    /// Returns the number of nodes, agents, devices or hosts.
    pub fn sources(&self) -> usize {
        ((f64::from(self.profile().sources) * self.scale).round() as usize).max(1)
    }

    pub fn cycles(&self) -> u32 {
        self.cycles.unwrap_or(self.profile().cycles)
    }

    /// Returns the range of all timestamps, in Unix seconds.
    pub fn time_range(&self) -> Range<i64> {
        self.start..self.start + i64::from(self.cycles()) * self.profile().interval_seconds
    }

    pub fn samples_per_cycle(&self) -> u64 {
        self.generator().samples_per_cycle()
    }

    pub fn samples(&self) -> u64 {
        self.samples_per_cycle() * u64::from(self.cycles())
    }

    /// Returns the uncompressed requests of each cycle.
    pub fn generate(&self) -> impl Iterator<Item = Vec<Request>> {
        let mut generator = self.generator();
        let starts = self.time_range().step_by(self.profile().interval_seconds as usize);
        starts.map(move |start| generator.next_cycle(start * SECOND_NS))
    }

    fn generator(&self) -> Box<dyn Generator> {
        let (sources, random) = (self.sources(), Random(self.seed));
        match self.kind {
            Kind::Prometheus => Box::new(prometheus::Cluster::new(sources, random)),
            Kind::Telegraf => Box::new(telegraf::Fleet::new(sources, random)),
            Kind::Iot => Box::new(iot::Devices::new(sources, random)),
            Kind::Logs => Box::new(logs::Events::new(sources, random)),
            Kind::Graphite => Box::new(graphite::Timers::new(sources, random)),
        }
    }
}
