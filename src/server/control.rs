//! The messages between the control thread and the cores.

use super::tls::certificates::Certificates;

/// A core's report to the control thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    Serving,
    Drained,
    Finished,
    Closed,
    Failed(String),
}

/// A command from the control thread to a core.
#[derive(Clone)]
pub(crate) enum ControlCommand {
    /// Use these certificates for new connections.
    ReloadCertificates(Certificates),
    /// Stop accepting client requests and points, and finish those in flight.
    Drain,
    /// Stop accepting RPCs from other nodes.
    Finish,
    /// Close the store.
    Close,
}
