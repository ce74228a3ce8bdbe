//! The interface between statements and the rest of the server.

use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, Version};
use tidemark_meta::admin::Problem;
use tidemark_meta::{ClusterMeta, Command, ContainerName, DeleteTarget, MetaError, Outcome};
use tidemark_query::error::Result;
use tidemark_query::result::Series;
use tidemark_query::show::meta::ClusterStatus;

use super::cluster_queries::{NodeBacklogs, Rejects, RunningQueries};
use super::user_usage::UsageReport;

/// The server operations that statements depend on.
pub(crate) trait Environment {
    /// Returns this core's latest cluster metadata.
    fn meta(&self) -> Arc<ClusterMeta>;

    /// Returns whether new databases get a default retention policy automatically.
    fn retention_autocreate(&self) -> bool;

    /// Returns a version that is newer than every write that this node knows of.
    fn next_version(&self) -> Version;

    /// Commits a metadata command, unless it would change nothing. When this returns, [`Environment::meta`]
    /// reflects it on every core of the node.
    async fn propose(&self, command: Command) -> Result<Outcome, MetaError>;

    /// Runs [`crate::auth::password::hash`] on a thread that may block.
    async fn hash_password(&self, password: String) -> Result<String>;

    /// Runs [`crate::auth::password::verify`] on a thread that may block.
    async fn verify_password(&self, password: String, hash: String) -> Result<bool>;

    /// Waits briefly for earlier writes to reach all replicas. Returns a node that is down or still behind.
    async fn wait_for_writes(&self) -> Option<NodeId>;

    /// Runs a delete on all nodes that hold data of the database. The delete continues if the future is
    /// dropped.
    async fn delete(&self, target: DeleteTarget, name: ContainerName) -> Result<()>;

    /// Waits briefly for all nodes to apply this core's metadata. Returns those that did not confirm it.
    async fn wait_for_members(&self) -> Vec<NodeId>;

    /// Returns whether a node is unreachable.
    fn is_down(&self, node: NodeId) -> bool;

    /// Tells the owners of dropped shards to remove their data.
    async fn remove_shards(&self, shards: Vec<(ShardGroupId, ShardId)>) -> Result<()>;

    /// Returns the state that is not in the metadata: the leader, and which nodes are unreachable or lagging.
    async fn cluster_status(&self) -> ClusterStatus;

    /// Lists the problems of the whole cluster.
    async fn problems(&self) -> Vec<Problem>;

    /// Lists the running queries of all nodes.
    async fn running_queries(&self) -> Result<RunningQueries>;

    /// Returns the usage of users on all nodes, and a warning for the nodes that it omits.
    async fn user_usage(&self) -> Result<(UsageReport, Vec<String>)>;

    /// Returns the queues of durable subscriptions on all nodes. Asks no node if there are none.
    async fn subscription_backlogs(&self) -> Vec<NodeBacklogs>;

    /// Lists the lines that any node rejected for `database`, or for all databases if it is empty.
    async fn rejects(&self, database: &str) -> Result<Rejects>;

    /// Kills a query, on the node `host` if given. Fails with "no such query id: n" or "already killed".
    async fn kill_query(&self, id: u64, host: Option<&str>) -> Result<()>;

    /// Returns the SHOW STATS series sorted by name, optionally for one module.
    async fn statistics(&self, module: Option<&str>) -> Result<Vec<Series>>;

    /// Returns the SHOW DIAGNOSTICS series sorted by name, optionally for one module.
    async fn diagnostics(&self, module: Option<&str>) -> Result<Vec<Series>>;
}
