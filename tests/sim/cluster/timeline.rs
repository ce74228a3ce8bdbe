//! The record of when each fault was active, from which the checkers derive who could reach whom.

use std::ops::RangeInclusive;

use super::faults::Fault;

/// A closed interval of simulated time, in nanoseconds.
pub type Window = RangeInclusive<u64>;

/// The end of something that is still going on.
const ONGOING: u64 = u64::MAX;

/// After all faults have ended, the nodes have exchanged their clocks within this time.
const CLOCK_EXCHANGE_NS: u64 = 3_000_000_000;

/// A fault, from its start until the node has been restarted or the link restored.
pub struct Episode {
    pub fault: Fault,
    /// The affected nodes. A fault of one link lists both ends, and affects nothing else.
    pub nodes: Vec<usize>,
    pub start_ns: u64,
    end_ns: u64,
}

/// A period in which a node was dead or frozen, or in which no other node could reach it.
struct Outage {
    node: usize,
    start_ns: u64,
    end_ns: u64,
}

#[derive(Default)]
pub struct Timeline {
    pub episodes: Vec<Episode>,
    outages: Vec<Outage>,
    /// When the last node joined the new cluster.
    pub formed_ns: u64,
    /// Set when a clock jumps, or may have been set inexactly.
    pub clocks_may_differ: bool,
}

impl Timeline {
    pub fn begin(&mut self, fault: Fault, nodes: Vec<usize>, now_ns: u64) -> usize {
        self.clocks_agree(now_ns);
        self.episodes.push(Episode { fault, nodes, start_ns: now_ns, end_ns: ONGOING });
        // A node that restarts behind a narrow link adopts a clock reading that is as old as the delay.
        self.clocks_may_differ |= self.has_narrow_link() && self.during(&(now_ns..=now_ns)).count() > 1;
        self.episodes.len() - 1
    }

    pub fn has_narrow_link(&self) -> bool {
        self.episodes.iter().any(|episode| episode.fault == Fault::Narrow && episode.end_ns == ONGOING)
    }

    pub fn end(&mut self, episode: usize, now_ns: u64) {
        self.episodes[episode].end_ns = now_ns;
    }

    pub fn begin_outage(&mut self, node: usize, now_ns: u64) {
        self.outages.push(Outage { node, start_ns: now_ns, end_ns: ONGOING });
    }

    /// Ends all outages of a node. Underestimating an outage only makes the checkers more lenient.
    pub fn end_outage(&mut self, node: usize, now_ns: u64) {
        let outages = self.outages.iter_mut().filter(|outage| outage.node == node);
        outages.for_each(|outage| outage.end_ns = outage.end_ns.min(now_ns));
    }

    /// Returns the faults that were active at some time in `window`.
    pub fn during(&self, window: &Window) -> impl Iterator<Item = &Episode> {
        let overlaps =
            |episode: &&Episode| episode.start_ns <= *window.end() && episode.end_ns >= *window.start();
        self.episodes.iter().filter(overlaps)
    }

    /// Returns the faults that were active at all times in `window`.
    pub fn throughout(&self, window: &Window) -> impl Iterator<Item = &Episode> {
        self.during(window).filter(|it| it.start_ns <= *window.start() && it.end_ns > *window.end())
    }

    /// Returns whether no fault affected either node or the link between them at any time in `window`.
    pub fn was_reachable(&self, from: usize, to: usize, window: &Window) -> bool {
        !self.during(window).any(|episode| {
            let (has_from, has_to) = (episode.nodes.contains(&from), episode.nodes.contains(&to));
            if episode.fault == Fault::LinkDown {
                has_from && has_to && from != to
            } else {
                has_from || has_to
            }
        })
    }

    /// Returns whether `node` was restarted in isolation, or while another fault may have hidden its peers.
    pub fn may_have_started_alone(&self, node: usize) -> bool {
        self.episodes.iter().filter(|episode| episode.nodes.contains(&node)).any(|episode| {
            episode.fault == Fault::RestartIsolated
                || self.during(&(episode.start_ns..=episode.end_ns)).count() > 1
        })
    }

    /// Returns the start of an outage of `node` that lasted throughout `window`.
    pub fn down_since(&self, node: usize, window: &Window) -> Option<u64> {
        let lasted = |outage: &&Outage| outage.start_ns <= *window.start() && outage.end_ns > *window.end();
        self.outages.iter().filter(lasted).find(|outage| outage.node == node).map(|outage| outage.start_ns)
    }

    /// Returns whether an operation that starts now gets a higher version than all completed ones.
    pub fn clocks_agree(&mut self, now_ns: u64) -> bool {
        if self.during(&(now_ns.saturating_sub(CLOCK_EXCHANGE_NS)..=now_ns)).next().is_none() {
            self.clocks_may_differ = false;
        }
        !self.clocks_may_differ
    }
}
