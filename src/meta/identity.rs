//! The node's persistent identity, stored as a single-record journal in `node` under the data directory.
//!
//! The random token is saved before the node asks to join, and the cluster always maps the same token to the
//! same node ID. The identity therefore survives changes of host name and address.

use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, Replay};
use tidemark_engine::{Error, Result, binary_struct};

const DIR: &str = "node";

/// Identifies a node for the lifetime of its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// A random number, chosen at the first startup, by which the cluster recognizes this node.
    pub token: u64,
    /// The cluster ID, or 0 until the node belongs to a cluster.
    pub cluster: u64,
    /// The node ID, or 0 until the cluster assigns one.
    pub node: NodeId,
}

binary_struct!(Identity { token, cluster, node });

impl Identity {
    /// Loads the identity. Returns `None` if the directory is new or predates cluster support.
    pub async fn load<D: Disk>(disk: &D) -> Result<Option<Self>> {
        let mut identity = None;
        let on_record = |offset, body: &[u8]| {
            identity = Some(Self::decode(offset, body)?);
            Ok(())
        };
        let (journal, _) =
            Journal::open(disk.clone(), DIR, JournalOptions::without_preallocation(), on_record).await?;
        journal.close().await?;
        Ok(identity)
    }

    /// Like [`load`](Self::load), but does not modify the directory.
    pub async fn read<D: Disk>(disk: &D) -> Result<Option<Self>> {
        let mut identity = None;
        if !disk.list(DIR).await?.is_empty() {
            let mut replay = Replay::open(disk.clone(), DIR, JournalOptions::without_preallocation()).await?;
            while let Some(record) = replay.next().await? {
                identity = Some(Self::decode(record.sequence, record.body)?);
            }
        }
        Ok(identity)
    }

    fn decode(offset: u64, body: &[u8]) -> Result<Self> {
        let malformed = |Malformed(what)| Error::Corrupted { file: DIR.into(), offset, what: what.into() };
        binary::decode_exact(body).map_err(malformed)
    }

    /// Saves the identity. It is durable when this returns.
    pub async fn save<D: Disk>(&self, disk: &D) -> Result<()> {
        let options = JournalOptions::without_preallocation();
        let (journal, _) = Journal::open(disk.clone(), DIR, options, |_, _| Ok(())).await?;
        journal.rewrite(&[&binary::encode(self)]).await?;
        journal.close().await
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn identity_survives_power_failure() {
        let disk = SimDisk::new(1);
        assert_eq!(block_on(Identity::load(&disk)), Ok(None));
        let new = Identity { token: 7, cluster: 0, node: NodeId(0) };
        block_on(new.save(&disk)).expect("failed to save the identity");
        let member = Identity { cluster: 9, node: NodeId(3), ..new };
        block_on(member.save(&disk)).expect("failed to save the identity");
        assert_eq!(block_on(Identity::load(&disk.crash())), Ok(Some(member)));
    }
}
