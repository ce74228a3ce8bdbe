//! Replaces the files of a corrupt or divergent replica with those of another replica.
//!
//! The node stays an owner throughout, and keeps its files until the new ones are on its disk and verified
//! ([`Store::replace_replica`]). If no replica has intact files, nothing changes.
//!
//! [`Store::replace_replica`]: tidemark_engine::store::Store::replace_replica

use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::{NodeId, ShardRef};
use tidemark_runtime::Priority;

use super::backoff::ShardBackoff;
use super::shard_copy::{ShardFilesOp, SourceReplica, choose_source};
use crate::cluster::{NodeState, Nodes};
use crate::cores::replacements::Replacement;
use crate::cores::{Cores, FileRequest};

/// The longest delay between attempts. It is long because each attempt may transfer the whole shard.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Serves this core's replacement queue, one shard at a time. Runs on every core until shutdown.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>) {
    let (runtime, queue) = (cores.runtime().clone(), cores.replacements());
    let mut backoff = ShardBackoff::new(BACKOFF_MAX);
    loop {
        for request in queue.pending().await {
            let (shard, sources) = (request.shard.shard, possible_sources(&cores, request));
            if sources.is_empty() {
                queue.remove(shard);
                continue;
            }
            if !backoff.is_due(shard, runtime.monotonic_ns()) {
                continue;
            }
            let (cores, nodes, attempt) = (cores.clone(), Rc::clone(&nodes), backoff.failure_count(shard));
            let replacing = async move { replace(&cores, &*nodes, request.shard, sources, attempt).await };
            match runtime.run(Priority::Background, replacing).await {
                None => return,
                Some(Ok(source)) => {
                    tracing::info!(%shard, %source, "replaced a shard's files with those of another replica");
                    queue.remove(shard);
                }
                Some(Err(reason)) => {
                    tracing::warn!(
                        %shard,
                        reason,
                        "failed to replace the files of a corrupt or divergent replica; will retry"
                    );
                    backoff.record_failure(shard, runtime.monotonic_ns());
                }
            }
        }
        backoff.retain(|shard| queue.contains(shard));
        runtime.housekeeping_tick().await;
    }
}

/// Returns the other serving replicas that `request` allows, or none if the local replica is not serving.
fn possible_sources(cores: &Cores, Replacement { shard, source }: Replacement) -> Vec<NodeId> {
    let (meta, local_node) = (cores.view().current(), NodeId(cores.node()));
    let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
    let info = info.filter(|info| info.serving_replicas().any(|node| node == local_node));
    let serving = info.into_iter().flat_map(|info| info.serving_replicas());
    serving.filter(|node| *node != local_node && source.is_none_or(|source| source == *node)).collect()
}

/// Replaces the local files with those of one of `sources`, and returns that node.
async fn replace(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    mut sources: Vec<NodeId>,
    attempt: u32,
) -> Result<NodeId, String> {
    let (core, progress) = (cores.this(), cores.cluster_progress());
    sources.retain(|node| nodes.state(*node) != NodeState::Unreachable && !progress.is_behind(*node));
    let source =
        SourceReplica { cores, nodes, node: choose_source(sources, &progress, attempt)?, shard, core };
    let run_locally =
        async |request| cores.run_file_request(core, request).await.map_err(|error| error.to_string());
    run_locally(FileRequest::RetainVersions { shard: Some(shard.shard) }).await?;
    let replaced = async {
        let manifest = source.call(ShardFilesOp::ListFiles).await?;
        source.fetch_files(&manifest).await?;
        run_locally(FileRequest::ReplaceReplica { shard, manifest }).await
    }
    .await;
    run_locally(FileRequest::RetainVersions { shard: None }).await?;
    replaced.map(|_| source.node)
}
