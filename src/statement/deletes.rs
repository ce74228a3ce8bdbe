//! Deletes, carried out by every node that has data they may take.
//!
//! 1. The catalogue numbers a delete and lists those nodes.
//! 2. The node that was asked has all of them carry it out, and answers its client when those that are there have done so. All of
//!    this is a task of its own: a client that goes away leaves no delete half done.
//! 3. Nodes that were away, or whose disk did not take it, stay on the list. As soon as they can they carry it out, before they show anybody their rows.
//!
//! One that a crash of the asked node cut short may be done in part. All copies have to be the same: it is carried out to the end,
//! though its client heard of no success. Rows written meanwhile are safe: a delete takes rows of lesser versions than its own. A node that
//! is alone keeps no versions: its next start says so and forgets the delete.
//!
//! One that the catalogue numbers after the asked node has given up waiting was begun nowhere, and is taken off the list.
//!
//! A measurement's field types in a shard group are freed with its last series there: see [`emptied`].

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::zip;
use tidemark_engine::Error;
use tidemark_engine::model::coded::{bytes_of, whole};
use tidemark_engine::model::{NodeId, Version};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::store::DeleteRequest;
use tidemark_engine::together::together;

use super::emptied;
use crate::cluster::{Answer, Call, CallError, watch};
use crate::cores::{CoreRequest, Cores};
use crate::meta::{Command, Data, DeleteTarget, MetaError, PendingDelete};
use crate::query::error::{QueryError, Result};
use crate::query::source::fan_out::FanOut;
use crate::query::source::peers::{Peers, Unanswered};
use crate::query::source::pieces::{Piece, send, while_working};
use crate::runtime::Priority;

/// After a missed delete that could not be carried out.
const AGAIN: Duration = Duration::from_secs(1);

/// A node whose catalogue lags for longer makes up for the delete later.
const CATALOGUE_WAIT_MAX: Duration = Duration::from_secs(1);

/// A node that has been silent for longer does not go on with what it was asked.
const GONE_AFTER: Duration = Duration::from_secs(15);

/// One core's way to have rows deleted everywhere; cheap to clone.
#[derive(Clone)]
pub struct Deletes {
    cores: Cores,
    peers: Peers,
    /// What this node has missed is being carried out.
    is_catching_up: Rc<Cell<bool>>,
}

impl Deletes {
    pub fn new(cores: Cores, peers: Peers) -> Self {
        Self { cores, peers, is_catching_up: Rc::default() }
    }

    /// Deletes on all nodes, to the end, whoever waits for it.
    pub async fn run(&self, target: DeleteTarget) -> Result<()> {
        let deletes = self.clone();
        to_its_end(&self.cores, async move { deletes.with_types(target).await })
            .await
            .unwrap_or(Err(QueryError::Engine(Error::Closed)))
    }

    /// Deletes the rows, then frees the field types of the measurements that this has emptied.
    async fn with_types(&self, target: DeleteTarget) -> Result<()> {
        let source = FanOut::new(self.cores.clone(), self.peers.clone());
        let affected = emptied::affected(&source, &self.cores.view().current(), &target).await;
        self.everywhere(target.clone()).await?;
        let freed = async {
            for types in emptied::types_to_free(&source, &target, affected?).await? {
                self.everywhere(types).await?;
            }
            Ok::<(), QueryError>(())
        };
        // The rows are gone, so the statement has succeeded even if some shard cannot be read now.
        if let Err(error) = freed.await {
            tracing::warn!(
                %error,
                "failed to free the field types of measurements that a delete may have emptied; DROP MEASUREMENT frees them"
            );
        }
        Ok(())
    }

    async fn everywhere(&self, target: DeleteTarget) -> Result<()> {
        let (asked, version) = (self.this(), self.cores.version());
        // Who has data is known only when it is numbered.
        let nodes = self.cores.view().current().nodes.iter().map(|node| node.id).collect::<Vec<_>>();
        let to_all: Vec<_> =
            nodes.into_iter().map(|node| self.cores.under_way().begin(node, version)).collect();
        let started = Command::StartDelete { version, asked, target: target.clone() };
        let id = self.cores.propose(started).await?.id;
        let data = self.cores.view().current();
        let is_alone = data.nodes.len() < 2;
        let holders = data.pending_deletes.iter().find(|delete| delete.id == id).map(|delete| &delete.left);
        // Without it the database is gone.
        let holders = holders.map_or(&[][..], |left| left);
        let carried_out = holders.iter().map(|node| self.on(*node, version, &target)).collect();
        let (outcomes, ()) = zip(together(carried_out), self.on_others(holders, version, &target)).await;
        let (mut done, mut failed) = (Vec::new(), None);
        for (node, outcome) in holders.iter().zip(outcomes) {
            match outcome {
                Ok(()) => done.push(*node),
                Err(Unanswered::Failed(error)) => failed = Some(error),
                // Nobody who is asked for a delete is behind.
                Err(Unanswered::Behind) => {}
                Err(Unanswered::Lost(reason)) => {
                    tracing::info!(%node, id, reason, "a node carries a delete out when it can");
                }
            }
        }
        // One that failed is over everywhere: the client hears of it.
        let end = match failed {
            Some(_) => Command::FinishDelete { id },
            None => Command::NoteDelete { id, done },
        };
        let noted = self.cores.propose(end.clone()).await;
        if noted.is_err() && !is_alone {
            // Until it is noted those who missed it do not make up for it.
            let (cores, open) = (self.cores.clone(), self.cores.under_way().begin(asked, version));
            self.cores.runtime().spawn(Priority::Ingest, async move {
                while cores.propose(end.clone()).await.is_err() {
                    cores.runtime().sleep(AGAIN).await;
                }
                drop(open);
            });
        }
        drop(to_all);
        failed.map_or(Ok(()), |error| Err(QueryError::Engine(error)))?;
        noted?;
        Ok(())
    }

    /// Sends a delete that frees field types to the reachable nodes without shards of it: they cache the types of
    /// the writes that they coordinate.
    async fn on_others(&self, holders: &[NodeId], version: Version, target: &DeleteTarget) {
        let data = self.cores.view().current();
        if !target.groups(&data).any(|(_, group)| target.frees_types_in(group)) {
            return;
        }
        let others = data.nodes.iter().map(|node| node.id).filter(|node| !holders.contains(node));
        let sent = others.filter(|node| *node == self.this() || self.peers.is_there(*node)).map(|node| async move {
            if self.on(node, version, target).await.is_err() {
                tracing::warn!(%node, "failed to free field types on a node without shards; repeat the delete");
            }
        });
        together(sent.collect()).await;
    }

    async fn on(&self, node: NodeId, version: Version, target: &DeleteTarget) -> Result<(), Unanswered> {
        if node == self.this() {
            let deleted = here(&self.cores, version, target).await;
            // Other copies lose the rows whatever this disk does.
            let has_others = self.cores.view().current().nodes.len() > 1;
            return deleted.map_err(if has_others { Unanswered::from } else { Unanswered::Failed });
        }
        let epoch =
            self.cores.view().current().live_shards().map(|(_, shard)| shard.epoch).max().unwrap_or(0);
        self.peers.order(node, Call::Delete, bytes_of(&(version, target.clone(), epoch))).await
    }

    /// Answers another node's [`Call::Delete`]: its version, what it takes, and the newest epoch of any shard.
    pub async fn serve(&self, body: &[u8], answer: &mut dyn Answer) -> Result<(), CallError> {
        let Ok((version, target, epoch)) = whole::<(Version, DeleteTarget, u64)>(body) else {
            answer.unsupported();
            return Ok(());
        };
        self.cores.see_clock(version.0);
        let cores = self.cores.clone();
        let deleted = to_its_end(&self.cores, async move {
            // Shards that it does not know yet would keep their rows.
            let known = cores.runtime().timeout(CATALOGUE_WAIT_MAX, cores.view().reached(epoch)).await;
            known.ok_or(Error::Cancelled)?;
            here(&cores, version, &target).await
        });
        let deleted = while_working(self.cores.runtime(), deleted, answer).await?;
        let piece = match deleted.unwrap_or(Err(Error::Closed)) {
            Ok(()) => Piece::Part { bytes: Vec::new(), is_last: true },
            Err(error) => Piece::Failed(error),
        };
        send(answer, &piece).await
    }

    /// Sees to it that nothing stays undone here, as far as the catalogue tells; on core 0, whenever there is a newer one.
    pub fn follow(&self) {
        if is_settled(&self.cores) || self.is_catching_up.replace(true) {
            return;
        }
        let deletes = self.clone();
        self.cores.runtime().spawn(Priority::Ingest, async move {
            let mut is_told = false;
            while let Err(error) = settle(&deletes.cores).await {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(%error, "a delete given while this node was away is not carried out yet");
                }
                deletes.cores.runtime().sleep(AGAIN).await;
            }
            deletes.is_catching_up.set(false);
        });
    }

    /// Ends deletes that nobody works on any more; on core 0, as long as the node runs.
    pub async fn watch(self) {
        let runtime = self.cores.runtime();
        loop {
            runtime.beat().await;
            let data = self.cores.view().current();
            let is_gone = |node| self.peers.nodes().is_some_and(|nodes| nodes.silence(node) >= GONE_AFTER);
            for delete in data.pending_deletes.iter().filter(|delete| !delete.is_answered) {
                let end = match delete.asked == self.this() {
                    true if data.nodes.len() > 1 && self.came_too_late(delete).await => {
                        Command::FinishDelete { id: delete.id }
                    }
                    false if is_gone(delete.asked) => Command::NoteDelete { id: delete.id, done: Vec::new() },
                    _ => continue,
                };
                // Without a leader it is tried again.
                let _ = self.cores.propose(end).await;
                break;
            }
        }
    }

    /// Whether a delete of this run is still open, though no core waits for it any more.
    async fn came_too_late(&self, delete: &PendingDelete) -> bool {
        let clock = delete.version.0;
        clock > self.cores.started()
            && watch::word(&self.cores).await.is_some_and(|word| word.settled > clock)
            && self.cores.view().current().pending_deletes.contains(delete)
    }

    fn this(&self) -> NodeId {
        NodeId(self.cores.node())
    }
}

/// A delete that a former run of this node was asked for and did not finish, and what becomes of it.
fn given_up(cores: &Cores) -> Option<Command> {
    let (data, this) = (cores.view().current(), NodeId(cores.node()));
    let mut own = data.pending_deletes.iter().filter(|delete| delete.asked == this && !delete.is_answered);
    let id = own.find(|delete| delete.version.0 <= cores.started())?.id;
    Some(match data.nodes.len() {
        // Rows may have been written and acknowledged since: where a full disk did not take the note that a delete had failed,
        // while the WAL still had room.
        1 => Command::FinishDelete { id },
        _ => Command::NoteDelete { id, done: Vec::new() },
    })
}

fn is_settled(cores: &Cores) -> bool {
    given_up(cores).is_none() && cores.view().current().missed_delete(NodeId(cores.node())).is_none()
}

/// Sees to the deletes that a former run did not finish, and carries out those that were given while this node was away.
pub async fn settle(cores: &Cores) -> Result<(), MetaError> {
    while let Some(command) = given_up(cores) {
        tracing::warn!(?command, "a delete was under way when the server stopped: it may be done in part");
        cores.propose(command).await?;
    }
    let this = NodeId(cores.node());
    while let Some(delete) = cores.view().current().missed_delete(this).cloned() {
        let deleted = here(cores, delete.version, &delete.target).await;
        deleted.map_err(|error| MetaError::Unavailable(error.to_string()))?;
        tracing::info!(id = delete.id, "carried out a delete that was given while this node was away");
        cores.propose(Command::NoteDelete { id: delete.id, done: vec![this] }).await?;
    }
    Ok(())
}

/// Work that goes on when nobody waits for it any more. `None`: the core ends.
async fn to_its_end<T: 'static>(cores: &Cores, work: impl Future<Output = T> + 'static) -> Option<T> {
    let (done, outcome) = flume::bounded(1);
    cores.runtime().spawn(Priority::Ingest, async move {
        let _ = done.send(work.await);
    });
    outcome.recv_async().await.ok()
}

/// Carries out a delete on this node: first the rows, then the field types that go with them.
async fn here(cores: &Cores, version: Version, target: &DeleteTarget) -> Result<(), Error> {
    let data = cores.view().current();
    if target.series != DeleteTarget::NO_SERIES {
        delete_rows(cores, &data, version, target).await?;
    }
    for (_, group) in target.groups(&data).filter(|(_, group)| target.frees_types_in(group)) {
        for measurement in target.measurements.iter().flatten() {
            cores.forget_measurement(group.id, measurement).await?;
        }
    }
    Ok(())
}

/// Has every core delete from its own shards what the delete names.
async fn delete_rows(
    cores: &Cores,
    data: &Data,
    version: Version,
    target: &DeleteTarget,
) -> Result<(), Error> {
    // A node that is alone has no row that is newer.
    let version = (data.nodes.len() > 1).then_some(version);
    let mut shards: Vec<Vec<ShardRef>> = vec![Vec::new(); cores.count()];
    for (_, group) in target.groups(data) {
        for shard in &group.shards {
            if let Some(core) = cores.core_of(shard) {
                shards[core].push(ShardRef { shard: shard.id, group: group.id });
            }
        }
    }
    let measurements: Vec<Option<Vec<u8>>> = match &target.measurements {
        None => vec![None],
        Some(names) => names.iter().cloned().map(Some).collect(),
    };
    for measurement in &measurements {
        ask_all(cores, |core| {
            let shards = shards[core].clone();
            (!shards.is_empty()).then(|| {
                CoreRequest::Delete(DeleteRequest {
                    shards,
                    measurement: measurement.clone(),
                    series: target.series.clone(),
                    time: target.time,
                    version,
                })
            })
        })
        .await?;
    }
    Ok(())
}

/// The same request to every core, all at once.
async fn ask_all(cores: &Cores, request: impl Fn(usize) -> Option<CoreRequest>) -> Result<(), Error> {
    let asked = (0..cores.count()).filter_map(|core| Some((core, request(core)?)));
    let asked = asked.map(|(core, request)| cores.ask(core, request));
    together(asked.collect()).await.into_iter().collect()
}
