//! Encodes and handles the RPCs of the write path.
//!
//! ```text
//! Write           request    per batch: varint shard, varint group, varint epoch, varint length, batch
//!                 response   per batch: u8 0 stored
//!                                          1 the shard was dropped
//!                                          2 the owners have changed, varint epoch
//!                                          3 rejected, message
//!                                          4 too large, message
//!                                          5 refused: the version is below the replica's fence
//! RegisterFields  request    varint group, the fields with their proposed types
//!                 response   u8 0 and the fields with their assigned types, or u8 1 and an error message
//! ```
//!
//! Batches are specified in `docs/internals/formats/batch.md`. The coordinator has already validated them, so
//! a replica stores each one in full. Other values use the standard encoding ([`binary`]).
//!
//! A shard's epoch is the metadata index at which its owners last changed. The request carries the epoch that
//! the sender knows. A replica that knows a newer epoch returns it. A replica whose metadata is older than
//! the epoch waits briefly to catch up.
//!
//! The epoch is checked again once a batch is stored. When a node has applied a change of owners, its replica
//! therefore has every batch that it will ever acknowledge for the previous owners.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::binary_enum;
use tidemark_engine::data::batch::peek_plain_len;
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed, take_byte};
use tidemark_engine::data::{Batch, NodeId, ShardGroupId, ShardId};
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::ShardWrite;
use tidemark_engine::task::join::join_all;
use tidemark_meta::GroupIndex;
use tidemark_runtime::PlainError;

use super::field_types;
use super::split::Response;
use crate::cluster::error_text::{OUTDATED_METADATA, is_outdated_metadata};
use crate::cluster::{Nodes, RpcError};
use crate::cores::Cores;

/// How long a replica waits for its metadata to catch up with the coordinator's.
const META_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval during that wait.
const META_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Appends a batch to the body of a write request.
pub fn encode_batch(body: &mut Vec<u8>, shard: ShardId, group: ShardGroupId, epoch: u64, batch: &[u8]) {
    shard.put(body);
    group.put(body);
    epoch.put(body);
    (batch.len() as u64).put(body);
    body.extend_from_slice(batch);
}

/// One decoded batch of a write request.
pub(crate) struct ReplicaWrite {
    pub epoch: u64,
    pub write: ShardWrite,
}

/// Decodes the body of a write request.
pub(crate) fn decode_batches(mut body: &[u8]) -> Result<Vec<ReplicaWrite>, Malformed> {
    let (mut batches, body) = (Vec::new(), &mut body);
    while !body.is_empty() {
        let (shard, group, epoch, batch) = take_batch(body)?;
        let batch = Batch::from_bytes(batch.to_vec()).map_err(|error| Malformed(error.0))?;
        batches.push(ReplicaWrite { epoch, write: ShardWrite { shard, group, batch } });
    }
    Ok(batches)
}

/// Returns the length that the body of a write request would have without compression.
pub(crate) fn plain_len(mut body: &[u8]) -> usize {
    let mut length = body.len();
    while let Ok((.., batch)) = take_batch(&mut body) {
        length += peek_plain_len(batch).unwrap_or(0).saturating_sub(batch.len());
    }
    length
}

/// Reverses [`encode_batch`].
fn take_batch<'a>(body: &mut &'a [u8]) -> Result<(ShardId, ShardGroupId, u64, &'a [u8]), Malformed> {
    let (shard, group, epoch) = (ShardId::take(body)?, ShardGroupId::take(body)?, u64::take(body)?);
    let length = usize::try_from(u64::take(body)?).unwrap_or(usize::MAX);
    Ok((shard, group, epoch, body.split_off(..length).ok_or(Malformed("truncated batch"))?))
}

/// A replica's result for one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaWriteResult {
    /// The batch is durable.
    Stored,
    /// The shard was dropped.
    ShardDropped,
    /// The shard's owners changed at this metadata index.
    OwnersChanged(u64),
    /// The write failed for the given reason and may be retried.
    Rejected(String),
    /// The batch, together with the others in the request, exceeds a fixed limit. Only a smaller request can
    /// succeed.
    TooLarge(String),
    /// The batch is below the replica's fence, although every node had promised to send no such batch. It
    /// will never be accepted.
    Refused,
}

impl ReplicaWriteResult {
    /// Returns whether the replica rejected a batch only because it has yet to apply the batch's `epoch`.
    pub(crate) fn is_replica_behind(&self, epoch: u64) -> bool {
        match self {
            Self::OwnersChanged(known) => *known < epoch,
            Self::Rejected(reason) => is_outdated_metadata(reason),
            _ => false,
        }
    }
}

impl Response for ReplicaWriteResult {
    fn is_stored(&self) -> bool {
        *self == Self::Stored
    }

    fn is_too_large(&self) -> bool {
        matches!(self, Self::TooLarge(_))
    }
}

binary_enum!(ReplicaWriteResult, "unknown write result", {
    0 => Stored,
    1 => ShardDropped,
    2 => OwnersChanged(epoch),
    3 => Rejected(reason),
    4 => TooLarge(reason),
    5 => Refused,
});

/// Decodes the response to a write request that had `batches` batches.
pub fn decode_write_results(
    mut response: &[u8],
    batches: usize,
) -> Result<Vec<ReplicaWriteResult>, Malformed> {
    let results = (0..batches).map(|_| ReplicaWriteResult::take(&mut response)).collect::<Result<_, _>>()?;
    if response.is_empty() {
        Ok(results)
    } else {
        Err(Malformed("replica write response has trailing bytes after the last batch result"))
    }
}

/// Returns whether the response to a write request reports any batch as stored.
pub(crate) fn reports_stored_batch(mut response: &[u8]) -> bool {
    std::iter::from_fn(|| ReplicaWriteResult::take(&mut response).ok()).any(|result| result.is_stored())
}

/// Converts the outcome of a write RPC to one result per batch, or to an error message.
pub(crate) fn write_results_from_rpc(
    response: Result<Vec<u8>, RpcError>,
    batches: usize,
) -> Result<Vec<ReplicaWriteResult>, PlainError> {
    match response {
        Ok(bytes) => decode_write_results(&bytes, batches)
            .map_err(|Malformed(reason)| format!("malformed response: {reason}").into()),
        Err(error @ RpcError::TooLarge) => Ok(vec![ReplicaWriteResult::TooLarge(error.to_string()); batches]),
        Err(error) => Err(PlainError::new(error)),
    }
}

/// Encodes a `RegisterFields` request.
pub fn encode_fields_request(group: ShardGroupId, fields: Vec<FieldDefinition>) -> Vec<u8> {
    binary::encode(&(group, fields))
}

/// Decodes the assigned field types. Fails if the node rejected the request or the response is malformed.
pub fn decode_fields_response(mut response: &[u8]) -> Result<Vec<FieldDefinition>, PlainError> {
    if response.is_empty() {
        return Err("the node is starting or shutting down".into());
    }
    let malformed = |Malformed(reason)| PlainError::from(format!("malformed response: {reason}"));
    match take_byte(&mut response).map_err(malformed)? {
        0 => binary::decode_exact(response).map_err(malformed),
        _ => Err(binary::decode_exact::<String>(response).map_err(malformed)?.into()),
    }
}

/// Handles the RPCs of the write path on one core.
pub struct ReplicaService {
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    groups: RefCell<GroupIndex>,
}

impl ReplicaService {
    pub fn new(cores: Cores, nodes: Rc<dyn Nodes>) -> Self {
        Self { cores, nodes, groups: RefCell::default() }
    }

    /// Handles a write request. Batches reported as stored are durable. Returns `None` if the request cannot
    /// be decoded.
    pub async fn write(&self, body: &[u8]) -> Option<Vec<u8>> {
        let batches = decode_batches(body).ok()?;
        // Advance the clock, so that this node's later overwrites get higher versions.
        batches
            .iter()
            .for_each(|request| self.cores.observe_timestamp(request.write.batch.version().timestamp));
        let newest_epoch = batches.iter().map(|request| request.epoch).max().unwrap_or(0);
        self.wait_until(|| self.cores.view().current().index >= newest_epoch).await;
        let admitted_index = self.cores.view().current().index;
        let epochs = Vec::from_iter(batches.iter().map(|it| (it.write.group, it.write.shard, it.epoch)));
        let mut results = vec![ReplicaWriteResult::ShardDropped; batches.len()];
        let mut by_core: Vec<(usize, Vec<usize>, Vec<ShardWrite>)> = Vec::new();
        for (position, ReplicaWrite { epoch, write }) in batches.into_iter().enumerate() {
            let core = match self.core_of(&write, epoch) {
                Ok(core) => core,
                Err(failure) => {
                    results[position] = failure;
                    continue;
                }
            };
            match by_core.iter_mut().find(|(existing, ..)| *existing == core) {
                Some((_, positions, writes)) => {
                    positions.push(position);
                    writes.push(write);
                }
                None => by_core.push((core, vec![position], vec![write])),
            }
        }
        let requests = by_core.into_iter().map(|(core, positions, writes)| async move {
            (positions, self.cores.write(core, writes).await)
        });
        for (positions, written) in join_all(requests.collect()).await {
            let result = |at: usize| match &written {
                Ok(outcomes) if outcomes[at].is_refused => ReplicaWriteResult::Refused,
                Ok(_) => ReplicaWriteResult::Stored,
                Err(error @ tidemark_engine::Error::Limit { .. }) => {
                    ReplicaWriteResult::TooLarge(error.to_string())
                }
                Err(error) => ReplicaWriteResult::Rejected(error.to_string()),
            };
            positions.into_iter().enumerate().for_each(|(at, position)| results[position] = result(at));
        }
        let meta = self.cores.view().current();
        if meta.index != admitted_index {
            for (result, (group, shard, epoch)) in results.iter_mut().zip(epochs) {
                let shard = meta.live_group(group).and_then(|group| group.shard(shard));
                if let Some(changed) = shard.filter(|shard| shard.epoch > epoch) {
                    *result = ReplicaWriteResult::OwnersChanged(changed.epoch);
                }
            }
        }
        let mut response = Vec::with_capacity(results.len());
        results.iter().for_each(|result| result.put(&mut response));
        Some(response)
    }

    /// Assigns the types of new fields. Returns `None` if the request cannot be decoded.
    pub async fn register_fields(&self, body: &[u8]) -> Option<Vec<u8>> {
        let (group, fields): (ShardGroupId, Vec<FieldDefinition>) = binary::decode_prefix(body).ok()?;
        // The leading flag marks an error.
        Some(match self.assign_types(group, fields).await {
            Ok(assigned) => binary::encode(&(false, assigned)),
            Err(reason) => binary::encode(&(true, reason.to_string())),
        })
    }

    async fn assign_types(
        &self,
        group: ShardGroupId,
        fields: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, PlainError> {
        let local_node = NodeId(self.cores.node());
        let authority = || self.cores.view().current().live_group(group).map(|info| info.type_authority);
        self.wait_until(|| authority() == Some(local_node)).await;
        match authority() {
            Some(authority) if authority == local_node => {
                field_types::assign_types(&self.cores, &*self.nodes, group, fields).await
            }
            Some(other) => {
                Err(format!("node {} assigns the field types of this shard group", self.nodes.name(other))
                    .into())
            }
            None => Err(format!("no shard group {group}").into()),
        }
    }

    /// Returns the core that holds the shard, or the result to report if the write cannot be applied here.
    fn core_of(&self, write: &ShardWrite, epoch: u64) -> Result<usize, ReplicaWriteResult> {
        let meta = self.cores.view().current();
        let mut groups = self.groups.borrow_mut();
        match groups.live_group(&meta, write.group).and_then(|group| group.shard(write.shard)) {
            Some(shard) => {
                let core = self.cores.core_of(shard).filter(|_| shard.epoch <= epoch);
                core.ok_or(ReplicaWriteResult::OwnersChanged(shard.epoch))
            }
            None if epoch > meta.index => Err(ReplicaWriteResult::Rejected(OUTDATED_METADATA.to_owned())),
            None => Err(ReplicaWriteResult::ShardDropped),
        }
    }

    /// Polls until `condition` holds. Returns silently after `META_WAIT_TIMEOUT` even if it does not.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let runtime = self.cores.runtime();
        let deadline_ns = runtime.monotonic_ns() + META_WAIT_TIMEOUT.as_nanos() as u64;
        while !condition() && runtime.monotonic_ns() < deadline_ns {
            runtime.sleep(META_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_model::FieldType;

    use super::*;

    #[test]
    fn write_results_round_trip_and_count_must_match() {
        let results = [
            ReplicaWriteResult::Stored,
            ReplicaWriteResult::Rejected("disk full: 7 bytes free".to_owned()),
            ReplicaWriteResult::OwnersChanged(300),
            ReplicaWriteResult::ShardDropped,
            ReplicaWriteResult::Refused,
            ReplicaWriteResult::TooLarge("write pool exceeded".to_owned()),
        ];
        let mut response = Vec::new();
        results.iter().for_each(|result| result.put(&mut response));
        assert_eq!(decode_write_results(&response, 6).as_deref(), Ok(&results[..]));
        assert!(decode_write_results(&response, 5).is_err() && decode_write_results(&response, 7).is_err());
    }

    #[test]
    fn field_registration_round_trips() {
        let field = FieldDefinition {
            measurement: b"m".to_vec(),
            field: b"v".to_vec(),
            field_type: FieldType::Unsigned,
        };
        let body = encode_fields_request(ShardGroupId(3), vec![field.clone()]);
        assert_eq!(binary::decode_exact(&body), Ok((ShardGroupId(3), vec![field.clone()])));
        assert_eq!(decode_fields_response(&[&[0], &body[1..]].concat()), Ok(vec![field]));
        assert_eq!(decode_fields_response(&[1, 2, b'n', b'o']), Err("no".into()));
        assert!(decode_fields_response(&[]).is_err());
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..100),
            count in 0usize..9,
        ) {
            let _ = decode_write_results(&bytes, count);
            let _ = decode_fields_response(&bytes);
            let _ = (decode_batches(&bytes), plain_len(&bytes));
        }
    }
}
