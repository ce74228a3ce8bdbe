//! Gives backup, restore and migration tools access to all shards of the cluster through a single node, which
//! forwards requests for remote shards.
//!
//! A backup contains every write that was acknowledged before it began:
//! 1. [`backup_point`] takes the highest HLC timestamp of all nodes and waits until all older writes are
//!    replicated.
//! 2. [`list`] makes an up-to-date replica flush the shard to files.
//! 3. [`read`] fetches those files from that replica.
//!
//! [`RpcMethod::ImportFiles`]: the request is the shard ID, the shard group ID and an [`ImportRequest`],
//! tagged with a `u8` (0 `Fields`, 1 `Chunk`, 2 `Finish`). The response is encoded like that of
//! [`RpcMethod::ShardFiles`].

use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::binary::{Coded, Malformed, bytes_of, take_byte, whole};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::task::join::together;
use tidemark_meta::Moment;

use super::shard_copy::{self, Answered, Wanted, answered, outcome, place};
use crate::cluster::replication::watermark::Word;
use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::{Cores, FileRequest};

pub use super::shard_copy::Failure;

/// A node that does not return its status within this time counts as unreachable.
const CLOCK_MAX: Duration = Duration::from_secs(1);

/// Maximum wait for replication to reach the backup point. Nodes exchange their status every second.
const SETTLING_MAX: Duration = Duration::from_secs(30);

/// Interval between checks of the replication progress.
const AGAIN: Duration = Duration::from_millis(100);

/// Long, because the owner verifies the entire file before it imports it.
const TAKING_MAX: Duration = Duration::from_secs(120);

/// One step of an import into a replica. `name` is the sender's ID for the file.
#[derive(Debug, Clone, PartialEq)]
pub enum Brought {
    Fields(Vec<FieldDefinition>),
    Part { name: u64, offset: u64, bytes: Vec<u8> },
    Whole { name: u64 },
}

impl Coded for Brought {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Fields(asked) => {
                out.push(0);
                asked.put(out);
            }
            Self::Part { name, offset, bytes } => {
                out.push(1);
                name.put(out);
                offset.put(out);
                bytes.put(out);
            }
            Self::Whole { name } => {
                out.push(2);
                name.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Fields(Coded::take(bytes)?),
            1 => Self::Part {
                name: Coded::take(bytes)?,
                offset: Coded::take(bytes)?,
                bytes: Coded::take(bytes)?,
            },
            2 => Self::Whole { name: Coded::take(bytes)? },
            _ => return Err(Malformed("unknown import request")),
        })
    }
}

/// Waits until all writes acknowledged before this call are on all their reachable replicas.
pub async fn moment(cores: &Cores, nodes: Option<&dyn Nodes>) -> Moment {
    let data = cores.view().current();
    let Some(nodes) = nodes.filter(|_| data.nodes.len() > 1) else { return Moment::default() };
    let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != nodes.this());
    let asked = others.map(|node| {
        let answer = nodes.call(node, Call::Debts, Vec::new(), CLOCK_MAX);
        async move { (node, answer.await) }
    });
    let mut silent = Vec::new();
    for (node, answer) in together(asked.collect()).await {
        match answer.ok().and_then(|bytes| whole::<Option<Word>>(&bytes).ok()).flatten() {
            Some(word) => cores.see_clock(word.clock),
            None => silent.push(node),
        }
    }
    let (clock, runtime) = (cores.version().0, cores.runtime());
    let until_ns = runtime.monotonic_ns() + SETTLING_MAX.as_nanos() as u64;
    while runtime.monotonic_ns() < until_ns {
        let lag = cores.lag();
        if lag.mark > clock {
            return Moment { clock, silent };
        }
        // The watermark cannot advance while a node is down. In that case it is enough that no other node
        // lags.
        if !silent.is_empty() && lag.behind.iter().all(|node| silent.contains(node)) {
            break;
        }
        runtime.sleep(AGAIN).await;
    }
    Moment { clock: 0, silent }
}

/// Makes a replica that has all writes below `clock` flush the shard to files. Returns that node and the
/// manifest of the files.
pub async fn list(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    shard: ShardRef,
    clock: u64,
) -> Result<(NodeId, Vec<u8>), Failure> {
    let (runtime, this) = (cores.runtime(), NodeId(cores.node()));
    let until_ns = runtime.monotonic_ns() + SETTLING_MAX.as_nanos() as u64;
    let mut why = Failure::Away(String::new());
    loop {
        let data = cores.view().current();
        let info = data.live_group(shard.group).and_then(|group| group.shard(shard.shard));
        let info = info.ok_or(Failure::Refused(this, Error::Closed))?;
        let lag = cores.lag();
        let is_there = |node: &NodeId| {
            *node == this || nodes.is_some_and(|nodes| nodes.state(*node) != NodeState::Silent)
        };
        let mut owners: Vec<NodeId> = info.serving().filter(is_there).collect();
        if owners.is_empty() {
            return Err(Failure::Away(format!("no owner of shard {} is reachable", shard.shard)));
        }
        // Always prefer the same owner for a given shard, so that the next backup can be incremental.
        let first = shard.shard.0 as usize % owners.len();
        owners.rotate_left(first);
        owners.sort_by_key(|node| lag.lack_of(*node));
        for owner in owners {
            let listed = match (place(cores, shard.shard, shard.group).filter(|_| owner == this), nodes) {
                (Some(core), _) => {
                    let listed = cores.file(core, FileRequest::List { shard }).await;
                    listed.map_err(|error| Failure::Refused(this, error))
                }
                (None, Some(nodes)) => shard_copy::ask(nodes, owner, shard, Wanted::All).await,
                (None, None) => Err(Failure::Refused(this, Error::Closed)),
            };
            match listed {
                Ok(manifest) if clock == 0 || settled(&manifest) >= clock => return Ok((owner, manifest)),
                Ok(_) => why = Failure::Away(format!("node {owner} has not caught up yet")),
                Err(error) => why = error,
            }
        }
        if runtime.monotonic_ns() >= until_ns {
            return Err(why);
        }
        runtime.sleep(AGAIN).await;
    }
}

/// Returns the HLC timestamp below which the manifest's replica has all writes.
fn settled(manifest: &[u8]) -> u64 {
    Manifest::from_bytes(manifest).map_or(0, |manifest| manifest.settled.0)
}

/// Reads a byte range of a file that `owner` returned from [`list`].
pub async fn read(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    owner: NodeId,
    shard: ShardRef,
    (file, offset, length): (u64, u64, u64),
) -> Result<Vec<u8>, Failure> {
    if let Some(nodes) = nodes.filter(|nodes| owner != nodes.this()) {
        return shard_copy::ask(nodes, owner, shard, Wanted::Piece(file, offset, length)).await;
    }
    let read = match place(cores, shard.shard, shard.group) {
        Some(core) => cores.file(core, FileRequest::Read { shard, file, offset, length }).await,
        None => Err(Error::Closed),
    };
    read.map_err(|error| Failure::Refused(owner, error))
}

/// Sends an import request to `owner`. For `Fields`, returns the field types that are in effect.
pub async fn bring(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    owner: NodeId,
    shard: ShardRef,
    brought: Brought,
) -> Result<Vec<u8>, Failure> {
    match nodes.filter(|nodes| owner != nodes.this()) {
        None => take(cores, shard, brought).await.map_err(|error| Failure::Refused(owner, error)),
        Some(nodes) => {
            let body = bytes_of(&(shard.shard, shard.group, brought));
            outcome(owner, nodes.call(owner, Call::Bring, body, TAKING_MAX).await)
        }
    }
}

/// Handles [`RpcMethod::ImportFiles`]. Returns `None` if the request cannot be decoded.
pub async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (shard, group, brought): (ShardId, ShardGroupId, Brought) = whole(body).ok()?;
    Some(answered(take(cores, ShardRef { shard, group }, brought).await))
}

async fn take(cores: &Cores, shard: ShardRef, brought: Brought) -> Answered {
    let request = match brought {
        Brought::Fields(asked) => return Ok(bytes_of(&cores.register_fields(shard.group, asked).await?)),
        Brought::Part { name, offset, bytes } => FileRequest::Put { shard, name, offset, bytes },
        Brought::Whole { name } => FileRequest::Take { shard, name },
    };
    let core = place(cores, shard.shard, shard.group).ok_or(Error::Closed)?;
    cores.file(core, request).await
}
