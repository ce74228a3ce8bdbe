//! The other nodes, as the floors above see them: who is there, what may be asked of them, and what they may ask here.
//!
//! [`Nodes`] is a core's way to them, [`Service`] what a core does when one of them asks. A call carries a number and bytes;
//! what the bytes mean is said where they are drawn. The answer's bytes hold the outcome, errors included; a [`CallError`]
//! says that there is no answer.
//!
//! [`Peers`] is how a core asks, [`Server`] how it is asked, both over `net`'s `rpc`; [`Access`] says who may. Every core has its
//! own connections. Nothing here knows what a call means.

mod access;
pub mod call;
pub mod clock;
pub mod compare;
mod greeter;
pub mod hints;
pub mod outside;
mod peer;
mod peers;
pub mod raft_link;
mod server;
pub mod shard_copy;
pub mod split;
mod spread;
#[cfg(all(test, feature = "sim"))]
mod tests;
mod told;
pub mod types;
pub mod watch;
pub mod writes;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tidemark_engine::model::NodeId;

pub use access::{Access, NodeTls};
pub use call::Call;
pub use greeter::Greeter;
pub use peers::Peers;
pub use server::Server;

use crate::meta::Data;
use crate::runtime::LocalFuture;

/// One core's way to the other nodes.
pub trait Nodes: 'static {
    /// The id of this node.
    fn this(&self) -> NodeId;

    fn state(&self, node: NodeId) -> NodeState;

    /// How long nothing was heard of a node. Who does not measure it takes silence for lasting.
    fn silence(&self, node: NodeId) -> Duration {
        if self.state(node) == NodeState::Silent { Duration::MAX } else { Duration::ZERO }
    }

    /// Whether the process of a node has ended: its machine says that nobody listens there. Whoever is merely not heard may work on.
    fn has_ended(&self, _: NodeId) -> bool {
        false
    }

    /// Asks a node and waits for the whole answer, `time` at most. Dropping the future ends a question on the other side;
    /// what changes anything runs to its end there.
    fn call(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>>;

    /// As [`call`](Self::call), of whoever is at an address: how a node that joins, and is `NodeId(0)` until then, finds the first
    /// of the others.
    fn call_at(
        &self,
        address: String,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>>;

    /// Which node of which cluster this is, and where the others are. Said before the first call, and again whenever the catalogue
    /// changes; on the core that keeps it already before the cores serve.
    fn follow(&self, this: NodeId, catalogue: &Data);

    /// As [`call`](Self::call), with an answer that comes in pieces, as fast as they are taken. `time` holds for each piece.
    fn stream(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Box<dyn Pieces>, CallError>>;
}

/// An answer on its way. Dropping it ends the work on the other node.
pub trait Pieces {
    /// `None`: that was all.
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, CallError>> + '_>>;
}

/// What a core does when another node asks.
pub trait Service: 'static {
    /// Ends when the last piece was given. Dropped when the asker is gone, if the call is a question.
    fn serve(&self, from: NodeId, call: Call, body: Vec<u8>, answer: Box<dyn Answer>) -> LocalFuture<()>;
}

/// Where the pieces of an answer go.
pub trait Answer {
    /// Waits for room. An error: nobody wants the rest. An empty piece is none.
    fn send(&mut self, piece: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), CallError>> + '_>>;

    /// Says instead of an answer that the call, or this form of it, is not known here.
    fn unsupported(&mut self);
}

/// What is known of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// It answers, or was never asked; how long an answer takes, smoothed, ns.
    Up { reply_ns: u64 },
    /// Later than usual: whoever can do without it goes on.
    Late,
    /// Nothing was heard for seconds, or it cannot be reached.
    Silent,
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    /// It was never sent: another node may be asked, nothing has happened.
    NotSent(String),
    /// It was sent, and no answer came: it may have been done.
    Unknown(String),
    /// The node does not know the call: it is of an older or newer release.
    Unsupported,
    /// The request exceeds the node's request pool. Nothing has happened, and a retry cannot succeed.
    TooLarge,
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(why) | Self::Unknown(why) => f.write_str(why),
            Self::TooLarge => f.write_str("the request exceeds the node's request pool"),
            Self::Unsupported => f.write_str("the node does not know this call; is its release another one?"),
        }
    }
}

impl std::error::Error for CallError {}
