//! The fault that puts a node behind a narrow link.

use std::time::Duration;

use super::checks::health;
use super::run::Run;
use super::scenario::choose;
use crate::oracle::Random;

const KILOBITS_PER_SECOND: [u64; 5] = [64, 256, 256, 512, 2_000];
const ROUND_TRIP_MAX_MS: u64 = 100;

/// The share of the link that the clients' writes would need if they all crossed it.
const LOAD_PERCENTS: [u64; 4] = [LIGHT_LOAD_PERCENT, LIGHT_LOAD_PERCENT, 60, 200];
const LIGHT_LOAD_PERCENT: u64 = 10;

/// Roughly what the clients send, and the size of a row in a batch.
const WRITES_PER_SECOND: u64 = 5;
const ROW_BYTES: u64 = 10;

/// Nodes stay reachable on a link that has this much in all, and for each of the node's peers.
const HEALTHY_KILOBITS_MIN: u64 = 256;
const HEALTHY_KILOBITS_PER_PEER: u64 = 64;

const POLL_MS: u64 = 200;

impl Run {
    /// Narrows the link between `node` and all others, and returns when nothing is left on it.
    pub async fn narrow(&self, node: usize, duration_ms: u64, random: &mut Random) {
        let (kilobits, load) = (choose(&KILOBITS_PER_SECOND, random), choose(&LOAD_PERCENTS, random));
        let round_trip = Duration::from_millis(random.below(ROUND_TRIP_MAX_MS + 1));
        self.trace(|| format!("the link has {kilobits} kbit/s, {round_trip:?} and a load of {load}%"));
        let peers = self.nodes().len() as u64 - 1;
        let is_sufficient = load == LIGHT_LOAD_PERCENT
            && kilobits >= HEALTHY_KILOBITS_MIN.max(peers * HEALTHY_KILOBITS_PER_PEER);
        let wires = self.world.narrow(node, kilobits * 1_000, round_trip);
        self.rows_per_write.set((kilobits * 125 * load / 100 / WRITES_PER_SECOND / ROW_BYTES) as usize);
        let backlog_ms = || wires.iter().map(|wire| wire.backlog().as_millis() as u64).max().unwrap_or(0);
        let mut elapsed_ms = 0;
        // The time that the queue takes to drain counts toward the duration.
        while elapsed_ms + backlog_ms() < duration_ms {
            self.sleep_ms(POLL_MS).await;
            elapsed_ms += POLL_MS;
            if is_sufficient {
                self.check("health", health::check_reachable_behind_narrow_link(self));
            }
        }
        self.rows_per_write.set(0);
        self.world.widen(node);
        self.sleep_ms(backlog_ms() + ROUND_TRIP_MAX_MS).await;
    }
}
