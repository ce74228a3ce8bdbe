//! `host`: writes this machine's system metrics, as a source of real data that is always available.
//!
//! Reads /proc/stat, /proc/meminfo, /proc/loadavg, /proc/net/dev and /proc/diskstats. Writes the measurements
//! `cpu`, `mem`, `load`, `net` and `disk`, tagged with `host` and, where applicable, `cpu`, `interface` or
//! `device`.

use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use indicatif::ProgressBar;
use tidemark_client::{Client, Point, identifier};

use crate::target::Target;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// Seconds to sample for.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Milliseconds between samples.
    #[arg(long, default_value_t = 1_000)]
    interval: u64,
}

pub fn run(options: &Options) -> Result<(), String> {
    let (points, host) = write_samples(options).map_err(|error| error.to_string())?;
    println!("wrote {points} points for host {host} to {}", options.target.database);
    Ok(())
}

/// Samples and writes the metrics. Returns the number of points written and the host name.
fn write_samples(options: &Options) -> Result<(usize, String), tidemark_client::Error> {
    let client =
        Client::new(&format!("http://{}", options.target.address)).database(&options.target.database);
    client.query(format!("CREATE DATABASE {}", identifier(&options.target.database))).execute()?;
    let host = read("/proc/sys/kernel/hostname").trim().to_owned();
    let samples = (options.seconds * 1_000 / options.interval.max(1)).max(1);
    let bar = ProgressBar::new(samples);
    let (started, mut written) = (Instant::now(), 0);
    for sample in 0..samples {
        std::thread::sleep(
            Duration::from_millis(sample * options.interval).saturating_sub(started.elapsed()),
        );
        let now = SystemTime::now();
        let points = sample_host().into_iter().map(|point| point.tag("host", &host).time(now));
        let points: Vec<Point> = points.collect();
        client.write(&points)?;
        written += points.len();
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok((written, host))
}

/// Takes one sample of every metric.
fn sample_host() -> Vec<Point> {
    let mut points = Vec::new();
    for line in read("/proc/stat").lines().filter(|line| line.starts_with("cpu")) {
        let mut words = line.split_whitespace();
        let Some(cpu) = words.next() else { continue };
        let names = ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
        let point = Point::new("cpu").tag("cpu", if cpu == "cpu" { "total" } else { cpu });
        points.push(
            names.iter().zip(words).fold(point, |point, (name, value)| point.field(*name, integer(value))),
        );
    }
    let mut memory = Point::new("mem");
    for line in read("/proc/meminfo").lines() {
        let Some((name, rest)) = line.split_once(':') else { continue };
        if ["MemTotal", "MemFree", "MemAvailable", "Buffers", "Cached", "Dirty", "SwapFree"].contains(&name) {
            let kib = rest.split_whitespace().next().and_then(integer);
            memory = memory.field(name.to_lowercase(), kib.map(|kib| kib * 1_024));
        }
    }
    points.push(memory);
    let load = read("/proc/loadavg");
    let load = ["load1", "load5", "load15"].into_iter().zip(load.split_whitespace());
    points.push(
        load.fold(Point::new("load"), |point, (name, value)| point.field(name, value.parse::<f64>().ok())),
    );
    for line in read("/proc/net/dev").lines().skip(2) {
        let Some((interface, rest)) = line.split_once(':') else { continue };
        let numbers: Vec<&str> = rest.split_whitespace().collect();
        if let (Some(received), Some(sent)) = (numbers.first(), numbers.get(8)) {
            let point = Point::new("net").tag("interface", interface.trim());
            points.push(point.field("bytes_recv", integer(received)).field("bytes_sent", integer(sent)));
        }
    }
    for line in read("/proc/diskstats").lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        if words.len() > 9 && !words[2].starts_with("loop") && !words[2].starts_with("ram") {
            let counts = [("reads", 3), ("sectors_read", 5), ("writes", 7), ("sectors_written", 9)];
            let point = Point::new("disk").tag("device", words[2]);
            points
                .push(counts.iter().fold(point, |point, (name, at)| point.field(*name, integer(words[*at]))));
        }
    }
    points
}

fn integer(text: &str) -> Option<i64> {
    text.parse().ok()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn sample_includes_cpu_and_memory() {
        let lines: Vec<String> =
            super::sample_host().iter().filter_map(|point| point.to_line().ok()).collect();
        assert!(lines.iter().any(|line| line.starts_with("cpu,cpu=total user=")), "{lines:?}");
        assert!(lines.iter().any(|line| line.starts_with("mem ") && line.contains("memtotal=")), "{lines:?}");
    }
}
