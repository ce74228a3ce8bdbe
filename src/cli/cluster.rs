//! The flags of `tidemarkd cluster`.

use clap::Args;

use crate::server::Login;

#[derive(Debug, PartialEq, Args)]
pub struct ClusterArgs {
    /// HTTP address of any node, or several separated by commas. Default: `127.0.0.1:8086`.
    #[arg(long, value_name = "HOST:PORT,...", default_value = "")]
    pub host: String,
    #[command(flatten)]
    pub login: Login,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, PartialEq, Args)]
pub struct RebalanceArgs {
    /// `pause` or `resume`.
    #[arg(value_parser = ["pause", "resume"])]
    pub action: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(Debug, PartialEq, Args)]
pub struct RepairArgs {
    /// Repair only the shards of this database.
    #[arg(long, value_name = "NAME")]
    pub database: Option<String>,
    /// Repair only the shard with this id.
    #[arg(long, value_name = "ID")]
    pub shard: Option<u64>,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(Debug, PartialEq, Args)]
pub struct NodeArgs {
    /// The id, host name or address of the node, as `cluster status` lists it.
    pub node: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

#[derive(Debug, PartialEq, Args)]
pub struct DecommissionArgs {
    #[command(flatten)]
    pub target: NodeArgs,
    /// Stop the decommission, and keep the node in the cluster.
    #[arg(long)]
    pub cancel: bool,
    /// Start the decommission, print its progress once, and exit.
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, PartialEq, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    pub target: NodeArgs,
    /// Remove the node even if that loses data.
    #[arg(long)]
    pub force: bool,
    /// List what would be lost, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, PartialEq, Args)]
pub struct RecoverArgs {
    /// Configuration file of the stopped node. The default is the same as for `run`.
    #[arg(long, value_name = "FILE", value_parser = crate::server::path)]
    pub config: Option<std::path::PathBuf>,
    /// The ids of the other surviving nodes, which stay members and keep their data.
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    pub keep: Vec<u64>,
    /// Recover the cluster, and accept the reported loss.
    #[arg(long)]
    pub force: bool,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}
