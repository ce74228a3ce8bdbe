//! Format 5: the legacy encoding, followed by one Protocol Buffers message with everything added since.
//!
//! ```text
//! 5 · length · metadata in format 3 or 4 · length · TaggedFields
//! ```
//!
//! It is written only if the message is not empty, so earlier releases can read whatever uses no new feature.
//! The codec does not check the cluster's feature level: the commands that set a field are refused below it.
//!
//! Unknown tags are an error. A node that dropped a field would diverge from the others, and a restore would
//! lose it without notice.

use prost::Message;
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed};

use crate::data::ClusterMeta;

/// The metadata that format 4 lacks. **Add new fields here**, and to the three functions below, as "Adding a
/// field" in `docs/internals/formats/meta.md` describes. Never reuse a tag.
#[derive(Clone, PartialEq, Message)]
pub(super) struct TaggedFields {}

impl Fields for TaggedFields {
    fn of(_meta: &ClusterMeta, _level: u32) -> Self {
        Self {}
    }

    fn into_restorable(self) -> Self {
        Self {}
    }

    fn add_to(self, _meta: &mut ClusterMeta) -> Result<(), Malformed> {
        let Self {} = self;
        Ok(())
    }
}

/// The message of format 5. Tests substitute one of their own for [`TaggedFields`].
pub(super) trait Fields: Message + Default {
    /// Collects the fields that a reader with the feature level `level` knows, and leaves the others empty.
    fn of(meta: &ClusterMeta, level: u32) -> Self;

    /// Keeps only what a restore uses. Anything else would make a backup unreadable to earlier releases.
    fn into_restorable(self) -> Self;

    /// Stores the fields in the metadata that the legacy part held. Fails if a value is invalid.
    fn add_to(self, meta: &mut ClusterMeta) -> Result<(), Malformed>;
}

pub(super) const FORMAT_WITH_TAGS: u8 = 5;

/// Returns `legacy` unchanged if `fields` is empty, and otherwise both in format 5.
pub(super) fn encode(legacy: Vec<u8>, fields: &impl Fields) -> Vec<u8> {
    let message = fields.encode_to_vec();
    if message.is_empty() {
        return legacy;
    }
    let mut out = vec![FORMAT_WITH_TAGS];
    (legacy, message).put(&mut out);
    out
}

/// Splits what follows the format byte into the legacy encoding and the fields.
pub(super) fn decode<F: Fields>(bytes: &[u8]) -> Result<(Vec<u8>, F), Malformed> {
    let (legacy, message): (Vec<u8>, Vec<u8>) = binary::decode_exact(bytes)?;
    let fields = F::decode(message.as_slice()).map_err(|_| Malformed("invalid tagged metadata"))?;
    // prost skips unknown tags at any depth, which leaves the message shorter than its input.
    if fields.encoded_len() != message.len() {
        return Err(Malformed("unknown metadata field; use the release that wrote it"));
    }
    Ok((legacy, fields))
}
