//! The settings of the Raft library, and queries on its configuration.

use std::time::Duration;

use ::raft::eraftpb::ConfState;
use ::raft::{Config, RawNode};
use tidemark_engine::{Error, Result};

use super::log::Log;
use super::state_machine::StateMachine;

/// The Raft tick interval. The election timeout is between one and two times [`ELECTION_TICKS`]. Every
/// heartbeat wakes all nodes.
pub(super) const TICK: Duration = Duration::from_millis(100);
pub(super) const ELECTION_TICKS: usize = 5;
pub(super) const HEARTBEAT_TICKS: usize = 2;

/// A member that has missed heartbeats for longer than any election timeout is not relied on.
pub(super) const LIVENESS_TIMEOUT: Duration = TICK.saturating_mul(3 * ELECTION_TICKS as u32);

/// Limits on entry bytes per message, messages in flight per member, and uncommitted bytes.
pub(super) const MESSAGE_BYTES: u64 = 64 * 1024;
const MESSAGES_IN_FLIGHT: usize = 32;
const UNCOMMITTED_BYTES: u64 = 1024 * 1024;

pub(super) fn new_raw_node(member: u64, applied: u64, log: Log) -> Result<RawNode<Log>> {
    let config = Config {
        id: member,
        applied,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        pre_vote: true,
        check_quorum: true,
        max_size_per_msg: MESSAGE_BYTES,
        max_inflight_msgs: MESSAGES_IN_FLIGHT,
        max_uncommitted_size: UNCOMMITTED_BYTES,
        ..Config::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, log, &logger)
        .map_err(|error| Error::Invalid(format!("failed to start Raft: {error}")))
}

/// Counts the voters, except those that a joint configuration is still adding, and those whose node has
/// registered another member id.
pub(super) fn stable_voters(members: &ConfState, state: &StateMachine) -> usize {
    let before = &members.voters_outgoing;
    let is_replaced = |voter: u64| {
        let registered = state.node_for_member(voter).and_then(|node| state.meta.member(node));
        registered.is_some_and(|info| info.member != voter)
    };
    let stable = members.voters.iter().filter(|voter| before.is_empty() || before.contains(voter));
    stable.filter(|voter| !is_replaced(**voter)).count()
}

pub(super) fn is_only_voter(members: &ConfState, member: u64) -> bool {
    members.voters == [member] && members.voters_outgoing.is_empty()
}
