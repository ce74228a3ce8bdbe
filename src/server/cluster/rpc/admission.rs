//! Decides whether the credentials of a new node allow it to become a member.
//!
//! The connection on which a node asks to join does not show that its certificate is valid for the address
//! that it advertises. The member therefore connects to that address, as every peer will.

use futures_lite::future::zip;
use tidemark_engine::data::NodeId;
use tidemark_net::Error;
use tidemark_net::mux::handshake::TrafficClass;

use super::handshake::Handshaker;

/// The verdict on a new node. The reasons are written for the log of that node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    Granted,
    /// The node may ask again, or ask another member.
    Deferred(String),
    /// The operator has to change a configuration or a certificate.
    Refused(String),
}

/// Checks the node that advertises `address`, on the member that advertises `own_address`.
pub(super) async fn check(handshaker: &Handshaker, own_address: &str, address: &str) -> Admission {
    if handshaker.auth.refuses_new_nodes() {
        return Admission::Refused(
            "the cluster has http.auth-enabled, so it admits only authenticated nodes: set \
             nodes.shared-secret or nodes.certificate on all nodes, and restart them"
                .to_owned(),
        );
    }
    if handshaker.auth.tls.is_none() {
        return Admission::Granted;
    }
    let probe = async |address| handshaker.dial(address, TrafficClass::LowLatency, NodeId(0)).await.err();
    match zip(probe(address), probe(own_address)).await {
        (Some(error), _) if is_invalid_certificate(&error) => Admission::Refused(format!(
            "the certificate of the joining node is not valid for its address {address}: {error}. Correct \
             its nodes.certificate or hostname, and start it again"
        )),
        (Some(error), _) => {
            Admission::Deferred(format!("the peer cannot reach this node at {address}: {error}"))
        }
        // No member has checked the first node. Other errors do not count, because a node behind NAT may be
        // unable to reach itself.
        (None, Some(error)) if is_invalid_certificate(&error) => Admission::Deferred(format!(
            "the peer's certificate is not valid for its address {own_address}: {error}"
        )),
        (None, _) => Admission::Granted,
    }
}

fn is_invalid_certificate(error: &Error) -> bool {
    let Error::Io(error) = error else { return false };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
}
