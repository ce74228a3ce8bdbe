//! Serves [`ReplicaCheck`]s. Those that read files run one at a time, at background priority, and for at most
//! half of the time, however many commands are running.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::data::binary::encode;
use tidemark_engine::data::{ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::store::Store;
use tidemark_engine::task::LocalMutex;
use tidemark_engine::{Error, Result};
use tidemark_runtime::Priority;

use crate::cores::{Cores, ReplicaCheck};

/// How long a request waits for its turn. It must leave time for the work within the RPC timeout.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// A part that takes longer than this has mostly been waiting.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct CheckState {
    turn: LocalMutex,
    /// See [`ReplicaCheck::Merging`].
    merging: RefCell<BTreeSet<ShardId>>,
}

impl CheckState {
    pub(super) async fn serve<D: Disk>(
        &self,
        cores: &Cores,
        store: Store<D>,
        shard: ShardRef,
        check: ReplicaCheck,
    ) -> Result<Vec<u8>> {
        match check {
            ReplicaCheck::State => {
                let state = store.replica_state(shard).await?;
                Ok(encode(&(state.is_corrupt, state.is_repairing)))
            }
            ReplicaCheck::Verify(cursor) => {
                self.throttle(cores, async move { Ok(encode(&store.verify_part(shard, cursor).await?)) })
                    .await
            }
            ReplicaCheck::Digest(key) => {
                let time = cores.view().current().live_group(shard.group).ok_or(Error::Closed)?.range();
                let digest = async move { Ok(encode(&store.digest_part(shard, time, &key).await?.0)) };
                self.throttle(cores, digest).await
            }
            ReplicaCheck::Merging(update) => {
                let mut merging = self.merging.borrow_mut();
                match update {
                    Some(true) => _ = merging.insert(shard.shard),
                    Some(false) => _ = merging.remove(&shard.shard),
                    None => {}
                }
                Ok(encode(&merging.contains(&shard.shard)))
            }
        }
    }

    async fn throttle(
        &self,
        cores: &Cores,
        work: impl Future<Output = Result<Vec<u8>>> + 'static,
    ) -> Result<Vec<u8>> {
        let runtime = cores.runtime().clone();
        let turn = runtime.timeout(WAIT_MAX, self.turn.lock()).await;
        let turn = turn.ok_or(Error::Full { what: "queue of replica checks".into() })?;
        let (sender, response) = flume::bounded(1);
        // A request from this core would otherwise run at the priority of its caller.
        cores.runtime().spawn(Priority::Background, async move {
            let started_ns = runtime.monotonic_ns();
            let _ = sender.send(work.await);
            runtime.sleep(Duration::from_nanos(runtime.monotonic_ns() - started_ns).min(PAUSE_MAX)).await;
            drop(turn);
        });
        response.recv_async().await.map_err(|_| Error::Closed)?
    }
}
