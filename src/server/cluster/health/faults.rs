//! A node's own problems, which alone fail its health checks. Finding them sends no RPC.
//!
//! A fault means that another node would serve better. Load is therefore none while the node keeps working it
//! off: replicas get the same writes, so they would all leave the load balancer at once.

use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::task::join::join_all;
use tidemark_runtime::host;

use super::kind::Kind;
use super::majority;
use super::names::node_name;
use crate::cluster::error_text;
use crate::cores::{CoreRequest, Cores, Readiness};

/// A core that takes longer counts as not responding.
pub(crate) const CORE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub kind: Kind,
    pub cause: String,
}

impl Fault {
    fn new(kind: Kind, cause: impl Into<String>) -> Self {
        Self { kind, cause: cause.into() }
    }

    /// Returns whether the node cannot store writes, or is about to stop doing so.
    pub(crate) fn prevents_storing(&self) -> bool {
        !matches!(self.kind, Kind::Isolated | Kind::Starting | Kind::Draining)
    }

    /// Returns whether `/health` fails. A planned exit only sends clients elsewhere.
    pub(crate) fn is_unhealthy(&self) -> bool {
        !matches!(self.kind, Kind::Stopping | Kind::Draining)
    }
}

/// The kind travels by name, so that a later release can add kinds.
impl BinaryCodec for Fault {
    fn put(&self, out: &mut Vec<u8>) {
        self.kind.name().to_owned().put(out);
        self.cause.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (name, cause) = (String::take(bytes)?, String::take(bytes)?);
        Ok(match Kind::from_name(&name) {
            Some(kind) => Self { kind, cause },
            None => Self::new(Kind::Unknown, format!("{cause} ({name})")),
        })
    }
}

/// Returns all faults of this node, at most one of each kind. Any of them fails `/ready`.
pub(crate) async fn all(cores: &Cores) -> Vec<Fault> {
    let mut faults = of_serving(cores);
    for fault in of_writing(cores).await {
        if faults.iter().all(|known| known.kind != fault.kind) {
            faults.push(fault);
        }
    }
    faults.sort_by_key(|fault| fault.kind as usize);
    faults
}

/// Returns the faults for which even queries should go to another node.
pub(crate) fn of_serving(cores: &Cores) -> Vec<Fault> {
    if let Some(reason) = cores.fence_reason() {
        return vec![Fault::new(Kind::Fenced, reason)];
    }
    let faults = [
        majority::isolation(cores).map(|cause| Fault::new(Kind::Isolated, cause)),
        awaited(cores).map(|event| Fault::new(Kind::Starting, format!("this node is starting: {event}"))),
        cores.is_stopping().then(|| Fault::new(Kind::Stopping, "this node is shutting down")),
        cores.refuse_if_draining().err().map(|cause| Fault::new(Kind::Draining, cause)),
    ];
    faults.into_iter().flatten().collect()
}

fn awaited(cores: &Cores) -> Option<String> {
    Some(match cores.readiness().get() {
        Readiness::Ready => return None,
        Readiness::ContactingPeers if cores.view().current().nodes.len() < 2 => return None,
        Readiness::ContactingPeers => "it is contacting its peers".to_owned(),
        Readiness::AwaitingPeer(peer) => {
            format!("node {} has not reached it yet", node_name(&cores.view().current(), peer))
        }
        Readiness::CatchingUp => "its replicas are catching up".to_owned(),
    })
}

async fn of_writing(cores: &Cores) -> Vec<Fault> {
    let checks = (0..cores.count()).map(|core| async move {
        let check = cores.execute(core, CoreRequest::CheckWritable);
        let Some(result) = cores.runtime().timeout(CORE_TIMEOUT, check).await else {
            return Some(Fault::new(Kind::Overloaded, format!("core {core} is not responding")));
        };
        let error = result.err()?;
        let kind = match error {
            Error::DiskFull { .. } => Kind::DiskFull,
            Error::Full { what } => {
                let cause = format!("core {core}: {what} is full, and snapshots are failing or hanging");
                return Some(Fault::new(Kind::Overloaded, cause));
            }
            Error::Closed => Kind::Stopping,
            Error::Cancelled => {
                return Some(Fault::new(Kind::DiskStalled, format!("core {core}: a write to the WAL hangs")));
            }
            _ => Kind::DiskFailed,
        };
        Some(Fault::new(kind, format!("core {core}: {error}")))
    });
    let of_cores = join_all(checks.collect()).await.into_iter().flatten();
    let descriptors = host::descriptor_shortage().map(|cause| Fault::new(Kind::Overloaded, cause));
    descriptors.into_iter().chain(of_cores).collect()
}

/// Interprets the only fault in the report of a node below feature level 5, which has no kind.
pub(crate) fn from_released_text(is_fenced: bool, text: &str) -> Fault {
    Fault::new(if is_fenced { Kind::Fenced } else { error_text::fault_kind(text) }, text)
}
