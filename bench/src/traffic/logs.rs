//! The request logs of web services: few series, irregular timestamps, and mostly text.
//!
//! Messages follow a few templates, clients and user agents repeat with a long tail, and trace IDs are
//! incompressible.

use super::generator::{Generator, Request, SECOND_NS, batch_lines};
use crate::workload::Random;

pub const INTERVAL_SECONDS: i64 = 10;
pub const MEASUREMENT: &str = "requests";
pub const SERVICES: [&str; 4] = ["accounts", "gateway", "payments", "storefront"];

const FIELDS: u64 = 5;
/// The mean number of events per host and interval.
const EVENTS_PER_HOST: usize = 100;
const CLIENTS: u64 = 50_000;

pub fn host_name(host: usize) -> String {
    format!("{}-{host:03}", SERVICES[host % SERVICES.len()])
}

/// Returns a client's address and user agent, which stay the same in all of its requests.
fn client(number: u64) -> (String, String) {
    let mut random = Random(number);
    let [a, b, c, ..] = random.next().to_le_bytes();
    let version = 131 - random.skewed(30);
    let agent = match random.below(10) {
        0 => format!("okhttp/4.{}.0", version % 13),
        1..=3 => format!(
            "Mozilla/5.0 (iPhone; CPU iPhone OS 17_{} like Mac OS X) AppleWebKit/605.1.15 \
             (KHTML, like Gecko) Mobile/15E148",
            version % 7
        ),
        _ => format!(
            "Mozilla/5.0 ({}) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/{version}.0.0.0 Safari/537.36",
            random.pick(&["Windows NT 10.0; Win64; x64", "Macintosh; Intel Mac OS X 10_15_7"])
        ),
    };
    (format!("10.{a}.{b}.{c}"), agent)
}

/// Returns the level and the message of an event, escaped for a string field.
fn message(random: &mut Random) -> (&'static str, String) {
    let (resource, id) = (random.pick(&["carts", "invoices", "items", "sessions"]), random.skewed(2_000_000));
    let bytes = (2_500.0 * random.log_normal(1.2)) as u64;
    match random.below(100) {
        0..=59 => ("info", format!("\\\"GET /v1/{resource}/{id} HTTP/1.1\\\" 200 {bytes}")),
        60..=74 => ("info", format!("\\\"POST /v1/{resource} HTTP/1.1\\\" 201 {bytes} created id={id}")),
        75..=92 => {
            ("info", format!("cache miss for {resource}:{id}, loaded {bytes} bytes from the database"))
        }
        93..=97 => ("warn", format!("slow query: SELECT * FROM {resource} WHERE owner_id = {id} LIMIT 50")),
        _ => {
            let (peer, attempt) = (random.below(24), 1 + random.skewed(4));
            let cause = format!("dial tcp 10.8.0.{peer}:5432: connection refused");
            ("error", format!("failed to update {resource}/{id} in attempt {attempt}: {cause}"))
        }
    }
}

pub struct Events {
    random: Random,
    hosts: usize,
}

impl Events {
    pub fn new(hosts: usize, random: Random) -> Self {
        Self { random, hosts }
    }

    fn event(&mut self, time_ns: i64) -> String {
        let random = &mut self.random;
        let host = random.below(self.hosts as u64) as usize;
        let (service, host) = (SERVICES[host % SERVICES.len()], host_name(host));
        let ((level, message), (address, agent)) = (message(random), client(random.skewed(CLIENTS)));
        let (duration, trace) = (18.0 * random.log_normal(1.0), random.hex(32));
        format!(
            "{MEASUREMENT},host={host},level={level},service={service} client=\"{address}\",\
             duration_ms={duration:.3},message=\"{message}\",trace_id=\"{trace}\",user_agent=\"{agent}\" \
             {time_ns}\n"
        )
    }
}

impl Generator for Events {
    fn samples_per_cycle(&self) -> u64 {
        (self.hosts * EVENTS_PER_HOST) as u64 * FIELDS
    }

    fn next_cycle(&mut self, start_ns: i64) -> Vec<Request> {
        // Each event has its own slot of the interval, so that no two share a timestamp.
        let events = (self.hosts * EVENTS_PER_HOST) as i64;
        let slot_ns = INTERVAL_SECONDS * SECOND_NS / events;
        let lines = (0..events).map(|slot| {
            let delay_ns = self.random.below(slot_ns as u64) as i64;
            self.event(start_ns + slot * slot_ns + delay_ns)
        });
        batch_lines(&Vec::from_iter(lines))
    }
}
