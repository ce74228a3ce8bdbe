//! Generates seeded synthetic workloads in line protocol, modeled on the Time Series Benchmark Suite.
//!
//! * `cpu-only`: one measurement with 10 tags and 10 integer fields that random-walk between 0 and 100.
//! * `cpu-float`: the measurement `cpu_float`, with 10 tags and two such walks as floats of up to 17 digits.
//! * `cpu-both`: the requests of these two in turn.
//! * `devops`: nine measurements per host and step, with 10 tags and 5 to 28 fields.
//! * `cardinality`: one float field, and one series per host.
//! * `home`: sparse [home automation data](crate::home), with an entity per host.
//!
//! A step is one sampling interval. Points are in time order, with all hosts of a step together, as agents
//! would send them.

use std::io::Write;

use clap::{Args, ValueEnum};

#[derive(Args, Clone, Debug)]
pub struct Workload {
    /// Type of workload.
    #[arg(long, value_enum, default_value_t = Kind::CpuOnly)]
    pub kind: Kind,
    /// Hosts (for `cardinality`: series).
    #[arg(long, default_value_t = 100)]
    pub hosts: u32,
    /// Time steps.
    #[arg(long, default_value_t = 8_640)]
    pub steps: u32,
    /// Seconds between steps.
    #[arg(long, default_value_t = 10)]
    pub interval: u32,
    /// Delays each point by a random whole number of milliseconds, up to this.
    #[arg(long, default_value_t = 0)]
    pub jitter_ms: u32,
    /// First timestamp, as a Unix time in seconds.
    #[arg(long, default_value_t = 1_451_606_400)]
    pub start: i64,
    #[arg(long, default_value_t = 123)]
    pub seed: u64,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    CpuOnly,
    CpuFloat,
    CpuBoth,
    Devops,
    Cardinality,
    Home,
}

/// One request's body.
#[derive(Default)]
pub struct Body {
    pub bytes: Vec<u8>,
    pub lines: u32,
    /// The number of field values in all lines.
    pub values: u32,
}

/// Region names with their numbers of availability zones.
const REGIONS: [(&str, u32); 9] = [
    ("us-east-1", 3),
    ("us-west-1", 2),
    ("us-west-2", 3),
    ("eu-west-1", 3),
    ("eu-central-1", 2),
    ("ap-southeast-1", 2),
    ("ap-southeast-2", 2),
    ("ap-northeast-1", 2),
    ("sa-east-1", 3),
];

pub const CPU_FIELDS: [&str; 10] = [
    "usage_user",
    "usage_system",
    "usage_idle",
    "usage_nice",
    "usage_iowait",
    "usage_irq",
    "usage_softirq",
    "usage_steal",
    "usage_guest",
    "usage_guest_nice",
];

/// The `devops` measurements other than `cpu`, with their field counts. Even-numbered fields are gauges, and
/// odd-numbered fields are counters.
const DEVOPS: [(&str, usize); 8] = [
    ("diskio", 7),
    ("disk", 7),
    ("kernel", 5),
    ("mem", 9),
    ("net", 8),
    ("nginx", 7),
    ("postgresl", 16),
    ("redis", 28),
];

impl Workload {
    /// Returns the time span of the data, in seconds.
    pub fn span(&self) -> i64 {
        i64::from(self.steps) * i64::from(self.interval)
    }

    /// Returns the timestamp of a host's points in a step, in nanoseconds.
    pub fn time(&self, step: u32, host: u32) -> i64 {
        let mut random = Random(self.seed ^ (u64::from(step) << 32) ^ u64::from(host));
        let delay_ms = random.below(u64::from(self.jitter_ms) + 1) as i64;
        (self.start + i64::from(step) * i64::from(self.interval)) * 1_000_000_000 + delay_ms * 1_000_000
    }

    /// Returns the number of field values that one host writes in one step, if it writes any.
    pub fn values_per_step(&self) -> u64 {
        match self.kind {
            Kind::CpuOnly => 10,
            Kind::CpuFloat | Kind::Home => 2,
            Kind::CpuBoth => 12,
            Kind::Devops => 10 + DEVOPS.iter().map(|(_, fields)| *fields as u64).sum::<u64>(),
            Kind::Cardinality => 1,
        }
    }

    /// Returns a measurement and field that have values in every step.
    pub fn counted_field(&self) -> (&'static str, &'static str) {
        match self.kind {
            Kind::Cardinality => ("state", "value"),
            Kind::CpuFloat => ("cpu_float", "usage_user"),
            Kind::Home => ("\"switch.entity_0\"", "value"),
            _ => ("cpu", "usage_user"),
        }
    }

    /// Returns the number of values of [`Self::counted_field`].
    pub fn counted_values(&self) -> u64 {
        u64::from(self.steps) * if self.kind == Kind::Home { 1 } else { u64::from(self.hosts) }
    }
}

/// A splitmix64 pseudorandom number generator.
pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    /// Returns a number from 0 up to, but excluding, 1.
    fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        self.fraction() < probability
    }

    /// Returns a number below `bound`. Its probability is about inversely proportional to its size.
    pub fn skewed(&mut self, bound: u64) -> u64 {
        (((bound + 1) as f64).powf(self.fraction()) as u64 - 1).min(bound - 1)
    }

    pub fn pick(&mut self, names: &[&'static str]) -> &'static str {
        names[self.below(names.len() as u64) as usize]
    }

    pub fn hex(&mut self, digits: usize) -> String {
        let mut text = String::new();
        while text.len() < digits {
            text += &format!("{:016x}", self.next());
        }
        text.truncate(digits);
        text
    }

    /// Returns a positive factor with a median of 1, whose logarithm has this standard deviation.
    pub fn log_normal(&mut self, deviation: f64) -> f64 {
        (deviation * self.normal()).exp()
    }

    /// Approximates a standard normal value by summing twelve uniform values.
    fn normal(&mut self) -> f64 {
        let sum: f64 = (0..12).map(|_| self.next() as f64 / u64::MAX as f64).sum();
        sum - 6.0
    }
}

/// A host's formatted tags and the current value of each field.
struct Host {
    tags: String,
    fields: Vec<f64>,
}

/// Generates the workload, split into bodies of `batch` lines.
pub fn generate(workload: &Workload, batch: u32) -> Vec<Body> {
    match workload.kind {
        Kind::Home => crate::home::generate(workload, batch),
        Kind::CpuBoth => {
            let part = |kind| generate_hosts(&Workload { kind, ..workload.clone() }, batch);
            part(Kind::CpuOnly).into_iter().zip(part(Kind::CpuFloat)).flat_map(<[Body; 2]>::from).collect()
        }
        _ => generate_hosts(workload, batch),
    }
}

fn generate_hosts(workload: &Workload, batch: u32) -> Vec<Body> {
    let mut random = Random(workload.seed);
    let mut hosts: Vec<Host> =
        (0..workload.hosts).map(|host| new_host(workload, host, &mut random)).collect();
    // A workload with a later start has the same series but different values, because repeated values would
    // favor servers that compress them.
    random.0 ^= workload.start as u64;
    let mut bodies = Vec::new();
    let mut body = Body::default();
    for step in 0..workload.steps {
        for (number, host) in (0..).zip(&mut hosts) {
            let time = workload.time(step, number);
            for value in &mut host.fields {
                let next = *value + random.normal();
                *value = match workload.kind {
                    // Reflect at the bounds, because clamping would produce short, repeated values.
                    Kind::CpuFloat => next.abs().min(200.0 - next),
                    _ => next.clamp(0.0, 100.0),
                };
            }
            write_step(workload, host, time, step, &mut body, &mut |body, values| {
                body.lines += 1;
                body.values += values;
                if body.lines >= batch {
                    let capacity = body.bytes.capacity();
                    let next = Body { bytes: Vec::with_capacity(capacity), lines: 0, values: 0 };
                    bodies.push(std::mem::replace(body, next));
                }
            });
        }
    }
    if body.lines > 0 {
        bodies.push(body);
    }
    bodies
}

fn new_host(workload: &Workload, host: u32, random: &mut Random) -> Host {
    let (region, zones) = REGIONS[random.below(REGIONS.len() as u64) as usize];
    let zone = (b'a' + random.below(u64::from(zones)) as u8) as char;
    let tags = match workload.kind {
        Kind::Cardinality => format!(
            "host=host_{host},region={region},unit=unit_{},rack={}",
            random.below(1_000),
            random.below(100)
        ),
        _ => format!(
            "hostname=host_{host},region={region},datacenter={region}{zone},rack={},os={},arch={},team={},\
             service={},service_version={},service_environment={}",
            random.below(100),
            random.pick(&["Ubuntu16.10", "Ubuntu16.04LTS", "Ubuntu15.10"]),
            random.pick(&["x64", "x86"]),
            random.pick(&["SF", "NYC", "LON", "CHI"]),
            random.below(20),
            random.below(2),
            random.pick(&["production", "staging", "test"]),
        ),
    };
    let fields = (0..workload.values_per_step()).map(|_| random.below(101) as f64).collect();
    Host { tags, fields }
}

/// Appends one host's lines for one step to `body`, and calls `line_done` with each line's value count.
fn write_step(
    workload: &Workload,
    host: &Host,
    time: i64,
    step: u32,
    body: &mut Body,
    line_done: &mut dyn FnMut(&mut Body, u32),
) {
    if workload.kind == Kind::Cardinality {
        let _ = writeln!(body.bytes, "state,{} value={:.2} {time}", host.tags, host.fields[0]);
        line_done(body, 1);
        return;
    }
    if workload.kind == Kind::CpuFloat {
        let (tags, user, system) = (&host.tags, host.fields[0], host.fields[1]);
        let _ = writeln!(body.bytes, "cpu_float,{tags} usage_user={user},usage_system={system} {time}");
        line_done(body, 2);
        return;
    }
    let _ = write!(body.bytes, "cpu,{} ", host.tags);
    for (at, (name, value)) in CPU_FIELDS.iter().zip(&host.fields).enumerate() {
        let comma = if at == 0 { "" } else { "," };
        let _ = write!(body.bytes, "{comma}{name}={}i", *value as i64);
    }
    let _ = writeln!(body.bytes, " {time}");
    line_done(body, 10);
    if workload.kind == Kind::CpuOnly {
        return;
    }
    let mut rest = &host.fields[10..];
    for (measurement, fields) in DEVOPS {
        let (values, after) = rest.split_at(fields);
        rest = after;
        let _ = write!(body.bytes, "{measurement},{} ", host.tags);
        for (at, value) in values.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            let value =
                if at % 2 == 1 { i64::from(step) * 1_000 + *value as i64 } else { *value as i64 * 10 };
            let _ = write!(body.bytes, "{comma}field_{at}={value}i");
        }
        let _ = writeln!(body.bytes, " {time}");
        line_done(body, fields as u32);
    }
}

pub fn print(workload: &Workload) -> Result<(), String> {
    let mut out = std::io::stdout().lock();
    for body in generate(workload, 10_000) {
        out.write_all(&body.bytes).map_err(|error| error.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn small_workload(kind: Kind) -> Workload {
        Workload { kind, hosts: 3, steps: 4, interval: 10, jitter_ms: 0, start: 0, seed: 1 }
    }

    #[test]
    fn workload_is_deterministic_and_counts_all_values() {
        for kind in [Kind::CpuOnly, Kind::CpuFloat, Kind::CpuBoth, Kind::Devops, Kind::Cardinality] {
            let workload = small_workload(kind);
            let bodies = generate(&workload, 5);
            let values = u64::from(workload.hosts) * u64::from(workload.steps) * workload.values_per_step();
            assert_eq!(bodies.iter().map(|body| u64::from(body.values)).sum::<u64>(), values);
            for body in &bodies {
                assert_eq!(body.bytes.iter().filter(|byte| **byte == b'\n').count() as u32, body.lines);
            }
            let again = generate(&workload, 5);
            assert!(bodies.iter().zip(&again).all(|(a, b)| a.bytes == b.bytes));
        }
    }

    #[test]
    fn jitter_differs_between_points_and_stays_within_its_bound() {
        let regular = small_workload(Kind::CpuOnly);
        let jittered = Workload { jitter_ms: 2, ..regular.clone() };
        let delays = (0..100).map(|at| jittered.time(at / 10, at % 10) - regular.time(at / 10, at % 10));
        assert_eq!(std::collections::BTreeSet::from_iter(delays), [0, 1_000_000, 2_000_000].into());
    }

    #[test]
    fn later_start_keeps_series_and_changes_values() {
        let parts = |start| {
            let text = generate(&Workload { start, ..small_workload(Kind::CpuOnly) }, 100).remove(0).bytes;
            let text = String::from_utf8(text).expect("the body is not UTF-8");
            let lines = text.lines().map(|line| {
                let mut parts = line.split(' ').map(str::to_owned);
                (parts.next(), parts.next())
            });
            lines.unzip::<_, _, Vec<_>, Vec<_>>()
        };
        let ((series, values), (later_series, later_values)) = (parts(0), parts(40));
        assert_eq!(series, later_series);
        assert_ne!(values, later_values);
    }
}
