//! Accounts for every point of a queue. It does no I/O.
//!
//! ```text
//!   sent, dropped or rejected │ held by the sender │ dropped │ waiting │
//!                          position            held_end    floor      end
//! ```
//!
//! The size limit raises the *floor*, below which nothing can be read again. It spares what the sender holds,
//! so that a request can finish even if the limit is faster than the link. Held points below the floor count
//! as dropped only if the sender lets go of them undelivered.

use super::record::Position;
use super::saved_state::State;

pub(super) struct Ledger {
    state: State,
    /// At least `state.position`. If they are equal, `floor` is not above them.
    held_end: Position,
    floor: Position,
}

impl Ledger {
    pub(super) fn new(state: State) -> Self {
        Self { state, held_end: state.position, floor: state.position }
    }

    pub(super) fn state(&self) -> State {
        self.state
    }

    /// Returns the state in which a restart would find the queue.
    pub(super) fn state_to_save(&self) -> State {
        let mut after_restart = Self { ..*self };
        after_restart.let_go();
        after_restart.state
    }

    /// Returns the points and bytes that may still be delivered.
    pub(super) fn backlog(&self) -> (u64, u64) {
        let ranges = [(self.state.position, self.held_end), (self.held_end.max(self.floor), self.state.end)];
        let sum =
            |of: fn(Position) -> u64| ranges.iter().map(|(from, to)| of(*to).saturating_sub(of(*from))).sum();
        (sum(|position| position.points), sum(|position| position.bytes))
    }

    pub(super) fn set_end(&mut self, end: Position) {
        self.state.end = end;
    }

    /// Counts points that could not be queued.
    pub(super) fn reject(&mut self, points: u64) {
        self.state.rejected += points;
    }

    /// Returns the position after what the sender holds, unless the queue ends there or has a gap.
    pub(super) fn next_to_hold(&self) -> Option<Position> {
        (self.floor..self.state.end).contains(&self.held_end).then_some(self.held_end)
    }

    pub(super) fn hold_until(&mut self, end: Position) {
        self.held_end = end;
    }

    /// Takes back what the sender holds. Returns the number of points that are thereby dropped.
    pub(super) fn let_go(&mut self) -> u64 {
        let position = self.state.position.max(self.floor);
        let points = position.min(self.held_end).points.saturating_sub(self.state.position.points);
        self.state.dropped += points;
        (self.state.position, self.held_end) = (position, position);
        points
    }

    /// Raises the floor, and returns the number of points that are thereby dropped.
    pub(super) fn drop_until(&mut self, floor: Position) -> u64 {
        let from = self.held_end.max(self.floor);
        let points = from.max(floor).points.saturating_sub(from.points);
        self.state.dropped += points;
        self.floor = self.floor.max(floor);
        self.skip_dropped();
        points
    }

    /// Counts the held points before `to` as sent, except for up to `rejected`. Returns how many it counted
    /// as rejected.
    pub(super) fn advance(&mut self, to: Position, rejected: u64) -> u64 {
        let to = to.min(self.held_end);
        if to <= self.state.position {
            return 0;
        }
        let points = to.points.saturating_sub(self.state.position.points);
        let rejected = rejected.min(points);
        self.state.sent += points - rejected;
        self.state.rejected += rejected;
        self.state.position = to;
        self.skip_dropped();
        rejected
    }

    fn skip_dropped(&mut self) {
        if self.state.position == self.held_end {
            self.let_go();
        }
    }
}
