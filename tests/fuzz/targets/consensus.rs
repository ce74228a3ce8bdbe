//! Fuzzes Raft messages from a peer. The meta store must keep responding to proposals, whatever it receives.

use std::rc::Rc;
use std::time::Duration;

use raft::eraftpb::{Entry, Message, MessageType};
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::raft::message::{bundle, encode_message};
use tidemark_meta::{Command, MetaStore, NoTransport, RaftRpc, StartMode};
use tidemark_runtime::sim::Simulation;

async fn open(simulation: &Simulation) -> MetaStore {
    let transport = Rc::new(NoTransport);
    let opened =
        MetaStore::open(SimDisk::new(1), "journal", StartMode::Bootstrap, transport, &simulation.runtime())
            .await;
    opened.expect("failed to open the meta store").0
}

pub fn raft(bytes: &[u8]) {
    let simulation = Simulation::new(1);
    let (runtime, handle, bytes) = (simulation.runtime(), simulation.clone(), bytes.to_vec());
    simulation.block_on(async move {
        let store = open(&handle).await;
        store.handle_rpc(NodeId(2), RaftRpc::Propose, bytes.clone()).await;
        store.handle_rpc(NodeId(2), RaftRpc::Messages, bytes).await;
        runtime.sleep(Duration::from_millis(20)).await;
        // The proposal may fail, but it must return.
        let _ = store.propose(Command::Bootstrap { cluster_id: 7 }).await;
    });
}

/// Returns messages addressed to the store's Raft member ID, so that they reach the Raft library.
pub fn raft_seeds() -> Vec<Vec<u8>> {
    let simulation = Simulation::new(1);
    let handle = simulation.clone();
    let member = simulation.block_on(async move { open(&handle).await.member() });
    let kinds = [
        MessageType::MsgAppend,
        MessageType::MsgHeartbeat,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestPreVote,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgTimeoutNow,
    ];
    let message = |kind, entries: Vec<Entry>| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.to, message.from, message.term) = (member, 3, 2);
        (message.index, message.log_term, message.commit) = (1, 1, 1);
        message.set_entries(entries.into());
        encode_message(&message).expect("failed to encode the Raft message")
    };
    // Regression seed: an append followed at once by an election. A sole voter must not panic by becoming
    // leader before it has persisted the appended entry.
    let entry = Entry { term: 2, index: 2, ..Entry::default() };
    let early_election =
        vec![message(MessageType::MsgAppend, vec![entry]), message(MessageType::MsgTimeoutNow, Vec::new())];
    let single_messages = kinds.into_iter().map(|kind| bundle(&vec![message(kind, Vec::new())]));
    // Regression seed: a heartbeat that claims a rollback. Proposals must expire while the node abstains.
    let mut heartbeat = Message { to: member, from: 3, term: 2, commit: 46, ..Message::default() };
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    let rollback = vec![encode_message(&heartbeat).expect("failed to encode the Raft message")];
    single_messages.chain([bundle(&early_election), bundle(&rollback)]).collect()
}
