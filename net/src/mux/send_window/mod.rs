//! The send window, which keeps bulk traffic from filling the queue of a narrow link.
//!
//! All bulk connections to one peer share a window, whatever their core and direction. Its size is the number
//! of bytes that the peer has lately confirmed within one *horizon*: the round trip of an empty link, plus
//! 100 ms. The backlog then waits in this node, where control traffic does not queue behind it.
//!
//! ```text
//! sent:      DATA DATA PING 7   DATA DATA PING 8   DATA
//!            └──── flight ───┘  └──── flight ───┘  └ unpinged
//! received:                                          PONG 8 confirms both flights
//! ```
//!
//! A PING covers the unpinged bytes of all connections, because they passed through the same queue.
//!
//! - The window only delays. While a sender waits, no byte is unpinged, so a PONG is due.
//! - Senders take turns. One that stalls loses its turn, and one whose PING gets no reply loses its share.
//! - A fast network confirms megabytes within a horizon, so the window does not limit it.

mod capacity;
mod pacer;
#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use capacity::{Capacity, QUEUE_MS};
pub(crate) use pacer::Pacer;
pub use pacer::SharedWindow;

use super::frame::{HEADER_BYTES, PAYLOAD_BYTES_MAX};

/// A grant is withdrawn if its sender has not run for this long.
const GRANT_TIMEOUT_MS: u64 = QUEUE_MS;

/// Identifies a connection within a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SenderId(u64);

/// The bytes that a node has on their way to one peer, and the connections that wait to send more.
#[derive(Debug, Default)]
pub struct SendWindow {
    capacity: Capacity,
    now_ms: u64,
    senders: BTreeMap<SenderId, Sender>,
    next_sender: u64,
    /// The bytes of all flights, and the unpinged ones.
    in_flight: u64,
    unpinged: u64,
    /// When the first of the unpinged bytes was sent.
    unpinged_since_ms: u64,
    waiters: VecDeque<(SenderId, Waker)>,
    grants: Vec<Grant>,
    /// When the peer last confirmed a flight.
    confirmed_ms: u64,
}

#[derive(Debug, Default)]
struct Sender {
    flights: VecDeque<Flight>,
    /// Whether a PONG is overdue. The flights then count as empty, and nothing is sent until all have landed.
    is_silent: bool,
}

/// The bytes that one PING covers.
#[derive(Debug)]
struct Flight {
    ping: u64,
    bytes: u64,
    /// When the first byte and the PING were sent.
    started_ms: u64,
    pinged_ms: u64,
    /// Whether it was sent alone, to measure the round trip of the empty link.
    is_probe: bool,
}

/// Room that is reserved for a sender that has been woken.
#[derive(Debug)]
struct Grant {
    sender: SenderId,
    bytes: u64,
    granted_ms: u64,
}

/// What a sender must write next: a frame with this much payload, unless it is 0, and then perhaps a PING.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Permit {
    pub bytes: usize,
    pub must_ping: bool,
}

impl SendWindow {
    /// Sets the monotonic time and the wall clock. Call it before each use of the window.
    pub fn set_time(&mut self, now_ms: u64, wall_ms: i64) {
        self.now_ms = now_ms;
        self.capacity.set_wall_clock(wall_ms);
    }

    /// Returns whether the link was lately saturated at a low rate.
    pub fn is_narrow(&self) -> bool {
        self.capacity.is_narrow(self.now_ms)
    }

    /// Starts over with the smallest size, because the peer may come back behind another link.
    pub fn reset(&mut self) {
        self.capacity.reset();
    }

    fn add_sender(&mut self) -> SenderId {
        self.next_sender += 1;
        self.senders.insert(SenderId(self.next_sender), Sender::default());
        SenderId(self.next_sender)
    }

    fn remove_sender(&mut self, id: SenderId) {
        self.withdraw(id);
        let flights = self.senders.remove(&id).unwrap_or_default().flights;
        self.in_flight -= flights.iter().map(|flight| flight.bytes).sum::<u64>();
    }

    /// Gives up a sender's place in line, and what is left of its grant.
    fn withdraw(&mut self, id: SenderId) {
        self.waiters.retain(|(waiter, _)| *waiter != id);
        self.grants.retain(|grant| grant.sender != id);
    }

    fn is_silent(&self, id: SenderId) -> bool {
        self.senders.get(&id).is_none_or(|sender| sender.is_silent)
    }

    fn has_room(&self) -> bool {
        self.capacity.allows(self.in_flight + self.grants.iter().map(|grant| grant.bytes).sum::<u64>())
    }

    /// Charges a frame of at most `wanted` bytes, or else puts the sender in line. `ping` is the number of
    /// its next PING.
    fn request(&mut self, id: SenderId, wanted: usize, ping: u64, waker: &Waker) -> Permit {
        if self.is_silent(id) {
            return Permit::default();
        }
        let is_probe = self.capacity.is_probing() && self.in_flight == 0;
        let quantum = self.capacity.quantum();
        let mut bytes = wanted.min(quantum as usize).min(PAYLOAD_BYTES_MAX);
        let cost = (HEADER_BYTES + bytes) as u64;
        if self.take_turn(id, cost) {
            if self.unpinged == 0 {
                self.unpinged_since_ms = self.now_ms;
            }
            self.unpinged += cost;
            self.in_flight += cost;
        } else {
            bytes = 0;
            if self.waiters.iter().all(|(waiter, _)| *waiter != id) {
                self.waiters.push_back((id, waker.clone()));
            }
        }
        let is_awaited = is_probe || !self.waiters.is_empty();
        let must_ping = self.unpinged >= if is_awaited { 1 } else { quantum };
        if must_ping && let Some(sender) = self.senders.get_mut(&id) {
            let (started_ms, pinged_ms) = (self.unpinged_since_ms, self.now_ms);
            let bytes = std::mem::take(&mut self.unpinged);
            sender.flights.push_back(Flight { ping, bytes, started_ms, pinged_ms, is_probe });
        }
        Permit { bytes, must_ping }
    }

    /// Returns whether a sender may send now, and takes `cost` from its grant if it has one.
    fn take_turn(&mut self, id: SenderId, cost: u64) -> bool {
        let Some(at) = self.grants.iter().position(|grant| grant.sender == id) else {
            return self.waiters.is_empty() && self.has_room();
        };
        self.grants[at].bytes = self.grants[at].bytes.saturating_sub(cost);
        if self.grants[at].bytes == 0 {
            self.grants.remove(at);
        }
        true
    }

    /// Handles the PONG for `ping`. It confirms earlier PINGs too, because a peer answers only the latest.
    fn confirm(&mut self, id: SenderId, ping: u64) {
        let Some(sender) = self.senders.get_mut(&id) else { return };
        let landed = sender.flights.iter().take_while(|flight| flight.ping <= ping).count();
        for flight in sender.flights.drain(..landed) {
            self.in_flight -= flight.bytes;
            self.confirmed_ms = self.now_ms;
            self.capacity.record(&flight, self.now_ms);
        }
        sender.is_silent &= !sender.flights.is_empty();
    }

    /// Frees what stalled and silent senders hold. Any sender does this for all, since a core may be stuck.
    fn release_overdue(&mut self) {
        let now_ms = self.now_ms;
        self.grants.retain(|grant| now_ms < grant.granted_ms + GRANT_TIMEOUT_MS);
        let mut silent = Vec::new();
        for (id, sender) in self.senders.iter_mut().filter(|(_, sender)| !sender.is_silent) {
            if sender.flights.front().is_some_and(|oldest| self.capacity.is_overdue(oldest, now_ms)) {
                sender.is_silent = true;
                let released = sender.flights.iter_mut().map(|flight| std::mem::take(&mut flight.bytes));
                self.in_flight -= released.sum::<u64>();
                self.capacity.collapse();
                silent.push(*id);
            }
        }
        silent.into_iter().for_each(|id| self.withdraw(id));
    }

    /// Grants the free room to the waiters in order, and returns their wakers.
    fn grant_room(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while self.has_room()
            && let Some((sender, waker)) = self.waiters.pop_front()
        {
            self.grants.push(Grant { sender, bytes: self.capacity.quantum(), granted_ms: self.now_ms });
            wakers.push(waker);
        }
        wakers
    }
}
