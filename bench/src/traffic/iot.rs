//! Many sensors, each of which is one series and reports one line per interval.
//!
//! Gateways forward the lines in batches, in the order of arrival, which is unrelated to that of the keys.
//! Each device has its own clock, so timestamps are irregular and rarely shared.

use super::generator::{Generator, MILLISECOND_NS, Request, batch_lines};
use super::signal::{Shape, Signal};
use crate::workload::Random;

pub const INTERVAL_SECONDS: i64 = 600;
pub const MEASUREMENT: &str = "environment";

const FIELDS: u64 = 3;
const DEVICES_PER_SITE: usize = 250;
const JITTER_MS_MAX: u64 = 3_000;

/// Returns a 64-bit hardware address. They are distinct, because splitmix64 is a permutation.
pub fn device_name(device: usize) -> String {
    Random(device as u64).hex(16)
}

pub fn site_name(site: usize) -> String {
    format!("building-{site:04}")
}

struct Device {
    key: String,
    /// The time of the report within the interval.
    offset_ms: u64,
    battery_mv: Signal,
    humidity: Signal,
    temperature: Signal,
}

impl Device {
    fn new(device: usize, random: &mut Random) -> Self {
        let (name, site) = (device_name(device), site_name(device / DEVICES_PER_SITE));
        let (firmware, model) = (random.skewed(8), random.pick(&["th-100", "th-110", "th-200", "wx-5"]));
        Self {
            key: format!("{MEASUREMENT},device={name},firmware=3.{firmware}.1,model={model},site={site}"),
            offset_ms: random.below(INTERVAL_SECONDS as u64 * 1_000 - JITTER_MS_MAX),
            battery_mv: Signal::new(Shape::gauge(3_000.0, 2.0).activity(0.2), random),
            humidity: Signal::new(Shape::gauge(4_000.0, 30.0).decimals(2), random),
            temperature: Signal::new(Shape::gauge(200.0, 1.5).decimals(1).activity(0.8), random),
        }
    }

    fn report(&mut self, start_ns: i64, random: &mut Random) -> String {
        let time_ns = start_ns + (self.offset_ms + random.below(JITTER_MS_MAX)) as i64 * MILLISECOND_NS;
        let (battery, temperature) = (self.battery_mv.next(random), self.temperature.next(random));
        // The sensor sends a 32-bit float, which the gateway widens and prints with all of its digits.
        let humidity = f64::from(self.humidity.next(random) as f32);
        format!(
            "{} battery_mv={battery}i,humidity={humidity},temperature={temperature} {time_ns}\n",
            self.key
        )
    }
}

pub struct Devices {
    random: Random,
    /// In the order of their reports.
    devices: Vec<Device>,
}

impl Devices {
    pub fn new(devices: usize, mut random: Random) -> Self {
        let mut devices = Vec::from_iter((0..devices).map(|device| Device::new(device, &mut random)));
        devices.sort_by_key(|device| device.offset_ms);
        Self { random, devices }
    }
}

impl Generator for Devices {
    fn samples_per_cycle(&self) -> u64 {
        self.devices.len() as u64 * FIELDS
    }

    fn next_cycle(&mut self, start_ns: i64) -> Vec<Request> {
        let lines = self.devices.iter_mut().map(|device| device.report(start_ns, &mut self.random));
        batch_lines(&Vec::from_iter(lines))
    }
}
