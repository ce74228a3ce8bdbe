//! The messages between the control thread and the cores.

use super::tls::certificates::Certificates;
use crate::cluster::NodeTls;

use tidemark_runtime::PlainError;

/// A core's report to the control thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// Startup is complete and the core accepts requests.
    Serving,
    /// The reply to [`ControlCommand::Drain`].
    Drained,
    /// The reply to [`ControlCommand::Resign`].
    Resigned,
    /// The reply to [`ControlCommand::StopRpc`].
    RpcStopped,
    /// The reply to [`ControlCommand::Close`].
    Closed,
    /// The core cannot continue, and the process must exit with this message.
    Failed(PlainError),
}

/// A command from the control thread to a core.
#[derive(Clone)]
pub(crate) enum ControlCommand {
    /// Use these certificates for new connections.
    ReloadCertificates(Certificates),
    /// Use this certificate and CA for new connections between nodes.
    ReloadNodeTls(NodeTls),
    /// Fail `/ready` and send clients and peers elsewhere, but keep serving requests.
    FailReadiness,
    /// Stop accepting client requests, points and scans, and finish those in flight.
    Drain,
    /// Hand the leader's work to another node.
    Resign,
    /// Stop accepting RPCs from other nodes.
    StopRpc,
    /// Close the store.
    Close,
}
