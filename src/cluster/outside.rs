//! Files of all shards of a cluster for programs that speak to one node: backups, what brings them back, moves. What lies on other
//! nodes is asked of them.
//!
//! A backup has every write that was acknowledged before it began:
//! 1. [`moment`]: the greatest clock of all nodes is taken, and waited for until everything older is with its owners.
//! 2. [`list`]: an owner of the shard that has all of that brings it into files.
//! 3. [`read`]: the files are fetched of that owner.
//!
//! [`Call::Bring`]: asked shard, group, u8 0 fields with the types wanted | 1 a part of a file: its sender's name for it, offset, bytes |
//! 2 all parts are there: the name; answered as [`Call::Files`].

use std::time::Duration;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::coded::{Coded, Malformed, bytes_of, take_byte, whole};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::together::together;
use tidemark_engine::{Error, coded_struct};

pub use super::shard_copy::Failure;
use super::shard_copy::{self, Answered, Wanted, answered, outcome, place};
use super::watch::Word;
use super::{Call, NodeState, Nodes};
use crate::cores::{Cores, FileRequest};

/// A node that does not say its clock by then is away.
const CLOCK_MAX: Duration = Duration::from_secs(1);

/// Until everything older than a moment is with its owners: nodes that are there tell each other every second.
const SETTLING_MAX: Duration = Duration::from_secs(30);

/// Between two looks.
const AGAIN: Duration = Duration::from_millis(100);

/// A file is checked to its last byte before it is taken.
const TAKING_MAX: Duration = Duration::from_secs(120);

/// As of when a backup is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Moment {
    /// Everything with a lesser clock is with all its owners. 0: nobody can say.
    pub clock: u64,
    /// Nodes that are away: what they alone had taken cannot be had.
    pub silent: Vec<NodeId>,
}

coded_struct!(Moment { clock, silent });

/// What is brought to an owner.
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
            _ => return Err(Malformed("what is brought")),
        })
    }
}

/// Waits until everything that was acknowledged before this call is with all its owners, as far as they are there.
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
        // The marks stand still as long as a node is away: then it is enough that nobody else lacks anything.
        if !silent.is_empty() && lag.behind.iter().all(|node| silent.contains(node)) {
            break;
        }
        runtime.sleep(AGAIN).await;
    }
    Moment { clock: 0, silent }
}

/// Has an owner that has everything before a clock bring a shard into files: who it is, and the manifest that names them.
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
            return Err(Failure::Away(format!("no node that has shard {} is there", shard.shard)));
        }
        // Each shard has its own first owner, always the same: of that the next backup needs only what is new.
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
                Ok(_) => why = Failure::Away(format!("node {owner} has not everything yet")),
                Err(error) => why = error,
            }
        }
        if runtime.monotonic_ns() >= until_ns {
            return Err(why);
        }
        runtime.sleep(AGAIN).await;
    }
}

/// The clock before which a copy has everything.
fn settled(manifest: &[u8]) -> u64 {
    Manifest::from_bytes(manifest).map_or(0, |manifest| manifest.settled.0)
}

/// Bytes of a file that an owner has listed.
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

/// Gives something to an owner; of fields the types that hold.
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

/// Answers [`Call::Bring`]; `None`: the body is of another release.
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
