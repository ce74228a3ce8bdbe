//! The `RecoveryNotice` RPC, by which nodes learn that `tidemarkd cluster recover` has replaced their
//! cluster. The handshake carries no ids, because the two sides belong to different clusters.
//!
//! The request and the response are both an optional [`Notice`], so it does not matter which side knows the
//! other's address.

use std::cell::{Cell, RefCell};

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary;
use tidemark_meta::ClusterMeta;
use tidemark_meta::codec::{decode_meta, encode_meta};

/// Describes a recovered cluster.
struct Notice {
    /// Its encoded metadata, reduced to the members and the recoveries.
    members: Vec<u8>,
    /// Whether its survivor may still yield to another one.
    is_provisional: bool,
}

binary_struct!(Notice { members, is_provisional });

/// The notices that this process has received.
#[derive(Default)]
pub(crate) struct RecoveryNotices {
    /// During startup, the cluster of the data directory, if it counts instead of that of the metadata.
    pub data_cluster: Cell<Option<u64>>,
    /// The members of the cluster that has replaced this node's.
    pub successor: RefCell<Option<ClusterMeta>>,
    /// The members of a cluster that was recovered from the same one as this node's.
    pub rival: RefCell<Option<ClusterMeta>>,
}

impl RecoveryNotices {
    /// Returns the message of a node with this metadata. A former member passes on what it has received.
    pub(crate) fn encode(&self, local: &ClusterMeta) -> Vec<u8> {
        let successor = self.successor.borrow();
        let meta = successor.as_ref().unwrap_or(local);
        binary::encode(&(!meta.recoveries.is_empty()).then(|| Notice {
            members: encode_meta(&ClusterMeta {
                index: meta.index,
                cluster_id: meta.cluster_id,
                last_id: meta.last_id,
                feature_level: meta.feature_level,
                nodes: meta.nodes.clone(),
                members: meta.members.clone(),
                recoveries: meta.recoveries.clone(),
                ..ClusterMeta::default()
            }),
            is_provisional: successor.is_none() && self.data_cluster.get().is_some(),
        }))
    }

    /// Records a peer's message. Ignores it if it is malformed or about an unrelated cluster.
    pub(crate) fn receive(&self, local: &ClusterMeta, message: &[u8]) {
        let Ok(Some(Notice { members, is_provisional })) = binary::decode_prefix(message) else { return };
        let Ok(other) = decode_meta(&members) else { return };
        if other.cluster_id == local.cluster_id || local.recovery_of(other.cluster_id).is_some() {
            return;
        }
        let cluster = self.data_cluster.get().unwrap_or(local.cluster_id);
        if !is_provisional && other.recovery_of(cluster).is_some() {
            self.successor.borrow_mut().get_or_insert(other);
        } else if is_provisional == self.data_cluster.get().is_some()
            && local.recoveries.iter().any(|own| other.recovery_of(own.former_cluster).is_some())
        {
            self.rival.replace(Some(other));
        }
    }
}
