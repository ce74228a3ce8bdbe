//! Encodes and handles the RPCs of the write path. Also dispatches the other replication RPCs, such as the
//! status request that is specified in [`watermark`].
//!
//! ```text
//! Write           request    per batch: varint shard, varint group, varint epoch, varint length, batch
//!                 response   per batch: u8 0 stored
//!                                          1 the shard was dropped
//!                                          2 the owners have changed, varint epoch
//!                                          3 rejected, message; permanent if it starts with "too large: "
//! RegisterFields  request    varint group, the fields with their proposed types
//!                 response   u8 0 and the fields with their assigned types, or u8 1 and an error message
//! ReportGaps      request    varint node, list of gaps
//!                 response   u8 0 if the gaps are durable, otherwise empty
//! ```
//!
//! Batches are specified in `docs/formats/batch.md`. The coordinator has already validated them, so a replica
//! stores each one in full. Other values use the standard encoding ([`binary`]).
//!
//! The epoch is the shard's ownership epoch as the sender knows it. A replica that knows a newer epoch
//! returns it. A replica whose metadata is older than the epoch waits briefly to catch up.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use hashbrown::HashMap;
use tidemark_engine::disk::Disk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::binary::{self, Coded, Malformed, take_byte};
use tidemark_engine::model::{Batch, NodeId, ShardGroupId, ShardId};
use tidemark_engine::store::ShardWrite;
use tidemark_engine::task::join::together;
use tidemark_runtime::LocalFuture;

use super::split::Response;
use super::{field_types, watermark};
use crate::cluster::handoff::HintQueues;
use crate::cluster::handoff::gaps::Gap;
use crate::cluster::repair::{backup_source, shard_copy};
use crate::cluster::{Call, CallError, Nodes};
use crate::cores::Cores;

/// How long a replica waits for its metadata to catch up with the coordinator's.
const CATALOGUE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Polling interval during that wait.
const CATALOGUE_LOOKS: Duration = Duration::from_millis(5);

/// Marks a rejection as permanent. It is a message prefix because older releases cannot decode a new tag.
const TOO_LARGE: &str = "too large: ";

/// Appends a batch to the body of a write request.
pub fn put_batch(body: &mut Vec<u8>, shard: ShardId, group: ShardGroupId, epoch: u64, batch: &[u8]) {
    shard.put(body);
    group.put(body);
    epoch.put(body);
    (batch.len() as u64).put(body);
    body.extend_from_slice(batch);
}

/// One decoded batch of a write request.
pub struct Asked {
    pub epoch: u64,
    pub write: ShardWrite,
}

/// Decodes the body of a write request.
pub fn batches_of(mut body: &[u8]) -> Result<Vec<Asked>, Malformed> {
    let (mut batches, body) = (Vec::new(), &mut body);
    while !body.is_empty() {
        let (shard, group, epoch) = (Coded::take(body)?, Coded::take(body)?, Coded::take(body)?);
        let batch = Batch::from_bytes(Coded::take(body)?).map_err(|error| Malformed(error.0))?;
        batches.push(Asked { epoch, write: ShardWrite { shard, group, batch } });
    }
    Ok(batches)
}

/// A replica's result for one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taken {
    /// The batch is durable.
    Stored,
    /// The shard was dropped.
    Gone,
    /// The shard's owners changed at this metadata index.
    Moved(u64),
    /// The write failed for the given reason and may be retried.
    Refused(String),
    /// The batch, together with the others in the request, exceeds a fixed limit. Only a smaller request can
    /// succeed.
    TooLarge(String),
}

impl Response for Taken {
    fn is_stored(&self) -> bool {
        *self == Self::Stored
    }

    fn is_too_large(&self) -> bool {
        matches!(self, Self::TooLarge(_))
    }
}

impl Coded for Taken {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Stored => out.push(0),
            Self::Gone => out.push(1),
            Self::Moved(epoch) => {
                out.push(2);
                epoch.put(out);
            }
            Self::Refused(reason) => {
                out.push(3);
                reason.put(out);
            }
            Self::TooLarge(reason) => Self::Refused(format!("{TOO_LARGE}{reason}")).put(out),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Stored,
            1 => Self::Gone,
            2 => Self::Moved(Coded::take(bytes)?),
            3 => {
                let reason: String = Coded::take(bytes)?;
                match reason.strip_prefix(TOO_LARGE) {
                    Some(limit) => Self::TooLarge(limit.to_owned()),
                    None => Self::Refused(reason),
                }
            }
            _ => return Err(Malformed("unknown write result")),
        })
    }
}

/// Decodes the response to a write request that had `batches` batches.
pub fn taken_from(mut answer: &[u8], batches: usize) -> Result<Vec<Taken>, Malformed> {
    let taken = (0..batches).map(|_| Taken::take(&mut answer)).collect::<Result<_, _>>()?;
    if answer.is_empty() { Ok(taken) } else { Err(Malformed("more results than batches")) }
}

/// Converts the outcome of a write RPC to one result per batch, or to an error message.
pub fn taken_from_call(answer: Result<Vec<u8>, CallError>, batches: usize) -> Result<Vec<Taken>, String> {
    match answer {
        Ok(bytes) => {
            taken_from(&bytes, batches).map_err(|Malformed(what)| format!("malformed response: {what}"))
        }
        Err(error @ CallError::TooLarge) => Ok(vec![Taken::TooLarge(error.to_string()); batches]),
        Err(error) => Err(error.to_string()),
    }
}

/// Encodes a [`RpcMethod::RegisterFields`] request.
pub fn put_fields(group: ShardGroupId, asked: Vec<FieldDefinition>) -> Vec<u8> {
    binary::bytes_of(&(group, asked))
}

/// Decodes the assigned field types. Fails if the node rejected the request or the response is malformed.
pub fn fields_from(mut answer: &[u8]) -> Result<Vec<FieldDefinition>, String> {
    if answer.is_empty() {
        return Err("the node is starting or shutting down".to_owned());
    }
    let malformed = |Malformed(what)| format!("malformed response: {what}");
    match take_byte(&mut answer).map_err(malformed)? {
        0 => binary::whole(answer).map_err(malformed),
        _ => Err(binary::whole(answer).map_err(malformed)?),
    }
}

/// Handles inbound replication RPCs on one core.
pub struct Writes {
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    held: RefCell<Held>,
    lack: Option<Lack>,
}

/// A callback that durably records writes that a node is missing.
pub type Lack = Rc<dyn Fn(NodeId, Vec<Gap>) -> LocalFuture<tidemark_engine::Result<()>>>;

/// A cache of this node's shards, valid for one metadata index.
#[derive(Default)]
struct Held {
    index: Option<u64>,
    /// The core and ownership epoch of each shard.
    shards: HashMap<ShardId, (usize, u64)>,
}

impl Writes {
    pub fn new(cores: Cores, nodes: Rc<dyn Nodes>) -> Self {
        Self { cores, nodes, held: RefCell::default(), lack: None }
    }

    /// Records the gaps that peers report in `hints`.
    pub fn noting_gaps<D: Disk>(self, hints: &HintQueues<D>) -> Self {
        Self { lack: Some(hints.noting()), ..self }
    }

    /// Handles a replication RPC. Returns `None` for other methods and for requests that cannot be decoded.
    pub async fn serve(&self, call: Call, body: &[u8]) -> Option<Vec<u8>> {
        match call {
            Call::Write => self.write(body).await,
            Call::RegisterFields => self.register_fields(body).await,
            Call::KnownFields => field_types::known(&self.cores, body).await,
            Call::Files => shard_copy::serve(&self.cores, body).await,
            Call::Bring => backup_source::serve(&self.cores, body).await,
            Call::Debts => Some(binary::bytes_of(&watermark::word(&self.cores).await)),
            Call::Gaps => {
                let (node, gaps) = binary::whole(body).ok()?;
                let noted = self.lack.as_ref()?(node, gaps).await;
                Some(if noted.is_ok() { vec![0] } else { Vec::new() })
            }
            _ => None,
        }
    }

    /// Handles a write request. Batches reported as stored are durable. Returns `None` if the request cannot
    /// be decoded.
    pub async fn write(&self, body: &[u8]) -> Option<Vec<u8>> {
        let batches = batches_of(body).ok()?;
        // Advance the clock, so that this node's later overwrites get higher versions.
        batches.iter().for_each(|asked| self.cores.see_clock(asked.write.batch.version().0));
        let newest = batches.iter().map(|asked| asked.epoch).max().unwrap_or(0);
        self.catalogue_reaches(newest).await;
        let mut taken = vec![Taken::Gone; batches.len()];
        let mut by_core: Vec<(usize, Vec<usize>, Vec<ShardWrite>)> = Vec::new();
        for (at, Asked { epoch, write }) in batches.into_iter().enumerate() {
            let core = match self.core_of(&write, epoch) {
                Ok(core) => core,
                Err(why_not) => {
                    taken[at] = why_not;
                    continue;
                }
            };
            match by_core.iter_mut().find(|(known, ..)| *known == core) {
                Some((_, positions, writes)) => {
                    positions.push(at);
                    writes.push(write);
                }
                None => by_core.push((core, vec![at], vec![write])),
            }
        }
        let calls = by_core.into_iter().map(|(core, positions, writes)| async move {
            (positions, self.cores.write(core, writes).await)
        });
        for (positions, written) in together(calls.collect()).await {
            let of_core = match written {
                Ok(_) => Taken::Stored,
                Err(error @ tidemark_engine::Error::Limit { .. }) => Taken::TooLarge(error.to_string()),
                Err(error) => Taken::Refused(error.to_string()),
            };
            positions.into_iter().for_each(|at| taken[at] = of_core.clone());
        }
        let mut answer = Vec::with_capacity(taken.len());
        taken.iter().for_each(|one| one.put(&mut answer));
        Some(answer)
    }

    async fn register_fields(&self, body: &[u8]) -> Option<Vec<u8>> {
        let (group, asked): (ShardGroupId, Vec<FieldDefinition>) = binary::whole(body).ok()?;
        let mut answer = Vec::new();
        match self.decide(group, asked).await {
            Ok(decided) => {
                answer.push(0);
                decided.put(&mut answer);
            }
            Err(reason) => {
                answer.push(1);
                reason.put(&mut answer);
            }
        }
        Some(answer)
    }

    async fn decide(
        &self,
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, String> {
        let this = NodeId(self.cores.node());
        let registrar = || self.cores.view().current().live_group(group).map(|info| info.registrar);
        if registrar() != Some(this) {
            self.until(|| registrar() == Some(this)).await;
        }
        match registrar() {
            Some(registrar) if registrar == this => {
                field_types::decide(&self.cores, &*self.nodes, group, asked).await
            }
            Some(other) => Err(format!("node {other} assigns the field types of this shard group")),
            None => Err(format!("no shard group {group}")),
        }
    }

    /// Returns the core that holds the shard, or the result to report if the write cannot be applied here.
    fn core_of(&self, write: &ShardWrite, epoch: u64) -> Result<usize, Taken> {
        let data = self.cores.view().current();
        let mut held = self.held.borrow_mut();
        if held.index != Some(data.index) {
            let epochs = data.shards_of(NodeId(self.cores.node()));
            let placed = epochs
                .filter_map(|(_, shard, _)| Some((shard.id, (self.cores.core_of(shard)?, shard.epoch))));
            *held = Held { index: Some(data.index), shards: placed.collect() };
        }
        match held.shards.get(&write.shard) {
            Some((core, known)) if *known <= epoch => Ok(*core),
            Some((_, known)) => Err(Taken::Moved(*known)),
            None => match data.live_group(write.group).and_then(|group| group.shard(write.shard)) {
                Some(elsewhere) => Err(Taken::Moved(elsewhere.epoch)),
                None if epoch > data.index => {
                    Err(Taken::Refused("the node's cluster metadata is out of date".to_owned()))
                }
                None => Err(Taken::Gone),
            },
        }
    }

    async fn catalogue_reaches(&self, index: u64) {
        self.until(|| self.cores.view().current().index >= index).await;
    }

    async fn until(&self, is_so: impl Fn() -> bool) {
        let runtime = self.cores.runtime();
        let end_ns = runtime.monotonic_ns() + CATALOGUE_WAIT_MAX.as_nanos() as u64;
        while !is_so() && runtime.monotonic_ns() < end_ns {
            runtime.sleep(CATALOGUE_LOOKS).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_engine::model::FieldType;

    use super::*;

    #[test]
    fn an_answer_is_read_back_and_no_other_number_of_batches() {
        let all = [
            Taken::Stored,
            Taken::Refused("disk full: 7 bytes free".to_owned()),
            Taken::Moved(300),
            Taken::Gone,
            Taken::TooLarge("write pool exceeded".to_owned()),
        ];
        let mut answer = Vec::new();
        all.iter().for_each(|one| one.put(&mut answer));
        assert_eq!(taken_from(&answer, 5).as_deref(), Ok(&all[..]));
        assert!(taken_from(&answer, 4).is_err() && taken_from(&answer, 6).is_err());
    }

    #[test]
    fn types_are_asked_for_and_answered() {
        let field = FieldDefinition {
            measurement: b"m".to_vec(),
            field: b"v".to_vec(),
            field_type: FieldType::Unsigned,
        };
        let body = put_fields(ShardGroupId(3), vec![field.clone()]);
        assert_eq!(binary::whole(&body), Ok((ShardGroupId(3), vec![field.clone()])));
        assert_eq!(fields_from(&[&[0], &body[1..]].concat()), Ok(vec![field]));
        assert_eq!(fields_from(&[1, 2, b'n', b'o']), Err("no".to_owned()));
        assert!(fields_from(&[]).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..100),
            count in 0usize..9,
        ) {
            let _ = (taken_from(&bytes, count), fields_from(&bytes), batches_of(&bytes).is_ok());
        }
    }
}
