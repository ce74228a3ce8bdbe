//! A fleet of Telegraf agents with the usual system inputs.
//!
//! Each agent sends one request per interval on its own connection. All agents round their timestamps to the
//! interval. Most fields are integers, and percentages are floats with all of their digits.

use std::fmt::Write;

use super::generator::{Generator, Request};
use super::signal::{Group, Shape, Signal, ZERO, metrics};
use crate::workload::Random;

pub const INTERVAL_SECONDS: i64 = 10;

const CPUS: usize = 4;
/// The kernel counts CPU time in hundredths of a second.
const TICKS_PER_INTERVAL: u64 = INTERVAL_SECONDS as u64 * 100;
/// The CPU modes in use, with their shares of the busy time. The last one gets the remaining ticks.
const CPU_MODES: [(&str, f64); 5] =
    [("user", 0.7), ("system", 0.25), ("iowait", 0.03), ("softirq", 0.02), ("idle", 0.0)];
const UNUSED_CPU_MODES: [&str; 5] = ["guest", "guest_nice", "irq", "nice", "steal"];

/// An input plugin other than `cpu`.
struct Input {
    /// The series keys, in which `HOST` stands for the host tag.
    keys: &'static [&'static str],
    integers: &'static [Group],
    floats: &'static [Group],
    /// The `total`, `used` and `free` bytes of a resource, with its `used_percent`.
    capacity: Option<Capacity>,
}

#[derive(Clone, Copy)]
struct Capacity {
    total: f64,
    used: Shape,
}

const INPUTS: [Input; 8] = [
    Input {
        keys: &["mem,HOST"],
        integers: &[
            ("active available cached committed_as inactive", Shape::gauge(9e5, 250.0).pages()),
            ("buffered dirty mapped page_tables slab", Shape::gauge(3e4, 10.0).pages().activity(0.7)),
            ("commit_limit shared vmalloc_total", Shape::constant(2_041_377.0).pages()),
            ("high_free high_total huge_pages_free huge_pages_total low_free low_total write_back", ZERO),
        ],
        floats: &[],
        capacity: Some(Capacity { total: 16_722_960_384.0, used: Shape::gauge(8e5, 250.0).pages() }),
    },
    Input {
        keys: &[
            "disk,device=nvme0n1p1,fstype=ext4,HOST,mode=rw,path=/",
            "disk,device=nvme1n1,fstype=xfs,HOST,mode=rw,path=/var/lib",
        ],
        integers: &[
            ("inodes_free inodes_used", Shape::gauge(2e6, 2.0).activity(0.1)),
            ("inodes_total", Shape::constant(6_553_600.0)),
        ],
        floats: &[],
        capacity: Some(Capacity {
            total: 105_089_261_568.0,
            used: Shape::counter(6.0).pages().activity(0.6),
        }),
    },
    Input {
        keys: &["diskio,HOST,name=nvme0n1", "diskio,HOST,name=nvme0n1p1", "diskio,HOST,name=nvme1n1"],
        integers: &[
            ("io_time merged_writes weighted_io_time write_time writes", Shape::counter(40.0).activity(0.8)),
            ("write_bytes", Shape::counter(150.0).pages().activity(0.8)),
            ("merged_reads read_time reads", Shape::counter(10.0).activity(0.1)),
            ("read_bytes", Shape::counter(60.0).pages().activity(0.1)),
            ("iops_in_progress", ZERO),
        ],
        floats: &[],
        capacity: None,
    },
    Input {
        keys: &["net,HOST,interface=ens5", "net,HOST,interface=docker0"],
        integers: &[
            ("bytes_recv bytes_sent", Shape::counter(300_000.0)),
            ("packets_recv packets_sent", Shape::counter(700.0)),
            ("drop_in drop_out err_in err_out", ZERO),
        ],
        floats: &[],
        capacity: None,
    },
    Input {
        keys: &["kernel,HOST"],
        integers: &[
            ("context_switches interrupts", Shape::counter(25_000.0)),
            ("processes_forked", Shape::counter(12.0)),
            ("boot_time", Shape::constant(1_448_000_000.0)),
            ("entropy_avail", Shape::constant(256.0)),
        ],
        floats: &[],
        capacity: None,
    },
    Input {
        keys: &["processes,HOST"],
        integers: &[
            ("idle sleeping total total_threads", Shape::gauge(200.0, 1.0).activity(0.3)),
            ("running", Shape::noise(1.0)),
            ("blocked dead paging stopped unknown zombies", ZERO),
        ],
        floats: &[],
        capacity: None,
    },
    Input {
        keys: &["swap,HOST"],
        integers: &[("free in out total used", ZERO)],
        floats: &[("used_percent", ZERO)],
        capacity: None,
    },
    Input {
        keys: &["system,HOST"],
        integers: &[("n_cpus", Shape::constant(CPUS as f64)), ("n_users", ZERO)],
        floats: &[("load1 load5 load15", Shape::gauge(70.0, 3.0).decimals(2).activity(0.8))],
        capacity: None,
    },
];

pub fn host_name(agent: usize) -> String {
    let roles = ["app", "db", "edge", "queue", "search"];
    format!("{}-{agent:04}.{}.example.net", roles[agent % roles.len()], ["ams", "fra", "iad"][agent % 3])
}

/// A series of an [`Input`].
struct Line {
    key: String,
    /// Each field's name, the suffix of its type, and its values.
    fields: Vec<(&'static str, &'static str, Signal)>,
    /// The total and the used bytes.
    capacity: Option<(f64, Signal)>,
}

impl Line {
    fn new(input: &Input, key: String, random: &mut Random) -> Self {
        let integers = metrics(input.integers).map(|metric| (metric, "i"));
        let typed = integers.chain(metrics(input.floats).map(|metric| (metric, "")));
        let fields =
            typed.map(|((name, shape), suffix)| (name, suffix, Signal::new(shape, random))).collect();
        let capacity = input.capacity.map(|capacity| (capacity.total, Signal::new(capacity.used, random)));
        Self { key, fields, capacity }
    }

    fn samples(&self) -> usize {
        self.fields.len() + if self.capacity.is_some() { 4 } else { 0 }
    }

    fn write(&mut self, text: &mut String, time_ns: i64, random: &mut Random) {
        text.push_str(&self.key);
        for (at, (name, suffix, signal)) in self.fields.iter_mut().enumerate() {
            let _ = write!(text, "{}{name}={}{suffix}", if at == 0 { ' ' } else { ',' }, signal.next(random));
        }
        if let Some((total, used)) = &mut self.capacity {
            let used = used.next(random).min(*total);
            let (free, percent) = (*total - used, 100.0 * used / *total);
            let _ = write!(text, ",free={free}i,total={total}i,used={used}i,used_percent={percent}");
        }
        let _ = writeln!(text, " {time_ns}");
    }
}

/// The ticks that a CPU has spent in each of [`CPU_MODES`].
type Ticks = [u64; CPU_MODES.len()];

struct Agent {
    host_tag: String,
    /// The typical share of the time in which a CPU is busy.
    load: f64,
    /// The counters of each CPU, followed by their sums.
    ticks: [Ticks; CPUS + 1],
    uptime_seconds: i64,
    lines: Vec<Line>,
}

impl Agent {
    fn new(agent: usize, random: &mut Random) -> Self {
        let host_tag = format!("host={}", host_name(agent));
        let keys = INPUTS.iter().flat_map(|input| input.keys.iter().map(move |key| (input, key)));
        let lines =
            keys.map(|(input, key)| Line::new(input, key.replace("HOST", &host_tag), random)).collect();
        let uptime_seconds = 3_600 + random.below(90 * 86_400);
        let ticks = [(); CPUS + 1].map(|()| CPU_MODES.map(|_| random.below(uptime_seconds * 40)));
        let load = 0.1 * random.log_normal(0.9);
        Self { host_tag, load, ticks, uptime_seconds: uptime_seconds as i64, lines }
    }

    fn samples(&self) -> usize {
        let cpu = self.ticks.len() * (CPU_MODES.len() + UNUSED_CPU_MODES.len());
        cpu + self.lines.iter().map(Line::samples).sum::<usize>() + ["uptime", "uptime_format"].len()
    }

    fn collect(&mut self, time_ns: i64, random: &mut Random) -> String {
        let mut text = String::new();
        self.write_cpus(&mut text, time_ns, random);
        for line in &mut self.lines {
            line.write(&mut text, time_ns, random);
        }
        self.uptime_seconds += INTERVAL_SECONDS;
        let (host, uptime) = (&self.host_tag, self.uptime_seconds);
        let (days, hours, minutes) = (uptime / 86_400, uptime / 3_600 % 24, uptime / 60 % 60);
        let _ = writeln!(text, "system,{host} uptime={uptime}i {time_ns}");
        let _ =
            writeln!(text, "system,{host} uptime_format=\"{days} days, {hours:2}:{minutes:02}\" {time_ns}");
        text
    }

    fn write_cpus(&mut self, text: &mut String, time_ns: i64, random: &mut Random) {
        let before = self.ticks;
        for cpu in 0..CPUS {
            let busy = (self.load * random.log_normal(0.3)).min(0.9) * TICKS_PER_INTERVAL as f64;
            let mut spent =
                CPU_MODES.map(|(_, share)| (busy * share * random.log_normal(0.2)).round() as u64);
            // Sampling is not exactly periodic, so the sum varies by a few ticks.
            let total = TICKS_PER_INTERVAL - 3 + random.below(6);
            spent[CPU_MODES.len() - 1] = total.saturating_sub(spent.iter().sum());
            for (mode, spent) in spent.into_iter().enumerate() {
                self.ticks[cpu][mode] += spent;
                self.ticks[CPUS][mode] += spent;
            }
        }
        for (cpu, (before, after)) in before.iter().zip(&self.ticks).enumerate() {
            // Telegraf subtracts seconds as floats, whose rounding errors fill the last digits.
            let seconds: [f64; CPU_MODES.len()] =
                std::array::from_fn(|mode| after[mode] as f64 / 100.0 - before[mode] as f64 / 100.0);
            let total: f64 = seconds.iter().sum();
            let used =
                CPU_MODES.iter().zip(seconds).map(|((mode, _), seconds)| (*mode, 100.0 * seconds / total));
            let name = if cpu < CPUS { format!("cpu{cpu}") } else { "cpu-total".to_owned() };
            let _ = write!(text, "cpu,cpu={name},{}", self.host_tag);
            for (at, (mode, percent)) in used.chain(UNUSED_CPU_MODES.map(|mode| (mode, 0.0))).enumerate() {
                let _ = write!(text, "{}usage_{mode}={percent}", if at == 0 { ' ' } else { ',' });
            }
            let _ = writeln!(text, " {time_ns}");
        }
    }
}

pub struct Fleet {
    random: Random,
    agents: Vec<Agent>,
}

impl Fleet {
    pub fn new(agents: usize, mut random: Random) -> Self {
        let agents = (0..agents).map(|agent| Agent::new(agent, &mut random)).collect();
        Self { random, agents }
    }
}

impl Generator for Fleet {
    fn samples_per_cycle(&self) -> u64 {
        self.agents.iter().map(|agent| agent.samples() as u64).sum()
    }

    fn next_cycle(&mut self, start_ns: i64) -> Vec<Request> {
        let bodies = self.agents.iter_mut().map(|agent| agent.collect(start_ns, &mut self.random));
        bodies.enumerate().map(|(connection, text)| Request { connection, body: text.into_bytes() }).collect()
    }
}
