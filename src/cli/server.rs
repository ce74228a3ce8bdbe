//! The command line of `tidemarkd`. Names from earlier releases are aliases, which the help does not show.

use std::convert::Infallible;
use std::fmt;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Args, FromArgMatches, Subcommand, ValueEnum};

pub use crate::backup::{
    BackupArgs, ListArgs, PruneArgs, RestoreArgs, SnapshotChoice, SubscriptionChoice, VerifyArgs,
};
pub use crate::cluster::{
    ClusterArgs, DecommissionArgs, NodeArgs, RebalanceArgs, RecoverArgs, RemoveArgs, RepairArgs,
};
use crate::go_flags::{self, Error, redact};
use crate::help::Page;

const ABOUT: &str = "Runs and manages a server of the Tidemark time-series database.

The default command is `run`. Use `tidemarkd help COMMAND` or `tidemarkd COMMAND -help` to see the flags of \
a command.";

/// Earlier releases accepted these values to turn a switch off.
const EXTRA_FALSE_VALUES: [&str; 4] = ["", "n", "no", "off"];

/// Returns the definition of the whole command line.
pub(crate) fn definition() -> clap::Command {
    let topic =
        Arg::new("command").value_name("COMMAND").action(ArgAction::Set).help("The command to describe");
    let help = clap::Command::new("help").about("Print the list of commands, or the help of one").arg(topic);
    Command::augment_subcommands(clap::Command::new("tidemarkd")).subcommand(help).long_about(ABOUT)
}

#[derive(Debug, PartialEq, Subcommand)]
pub enum Command {
    /// Run the server.
    Run(RunArgs),
    /// Print the effective configuration.
    Config(ConfigArgs),
    /// Show the nodes, shards and problems of a cluster.
    ///
    /// The exit code is 0 if the cluster has a leader, every node works and every shard is fully replicated.
    /// Otherwise it is 2, or 1 if the command fails. Loss and corruption are listed, but do not change it.
    #[command(name = "cluster status")]
    ClusterStatus(ClusterArgs),
    /// Check whether a node can be stopped now.
    ///
    /// The exit code is 0 if the other nodes keep the voter majority and enough current replicas of its
    /// shards. Otherwise it is 2, or 1 if the command fails. Check and stop one node at a time.
    #[command(name = "cluster can-stop")]
    ClusterCanStop(NodeArgs),
    /// Pause or resume the moves that balance the nodes.
    ///
    /// A pause cancels the moves that are still copying, and lasts across restarts. Repairs and
    /// decommissioning continue.
    #[command(name = "cluster rebalance")]
    ClusterRebalance(RebalanceArgs),
    /// Remove a stopped or dead node from the cluster for good.
    ///
    /// If that would lose data, it lists the shards and exits with code 2, unless `-force` is given. The exit
    /// code is 1 if the command fails.
    #[command(name = "cluster remove")]
    ClusterRemove(RemoveArgs),
    /// Move everything off a running node, and remove it from the cluster.
    ///
    /// It shows the progress until the node is removed. The cluster continues if the command is interrupted.
    /// The exit code is 2 if the decommission is canceled meanwhile or the node had unreadable rows, and 1 if
    /// the command fails.
    #[command(name = "cluster decommission")]
    ClusterDecommission(DecommissionArgs),
    /// Recover a cluster whose voter majority is lost for good.
    ///
    /// Run it on one stopped survivor. It removes and fences all other nodes, except those in `-keep`.
    /// Without `-force`, it only reports the node's log position and what would be lost.
    #[command(name = "cluster recover")]
    ClusterRecover(RecoverArgs),
    /// Verify the files of all replicas, compare the replicas, and repair them.
    ///
    /// The exit code is 0 if every selected shard was verified. Otherwise the command lists the other shards
    /// and exits with 2, or with 1 if it fails. It is safe to interrupt.
    #[command(name = "cluster repair")]
    ClusterRepair(RepairArgs),
    /// Back up a running server or cluster to a repository.
    ///
    /// Each run adds a snapshot with every write that was acknowledged before it started, and downloads only
    /// the files that the repository lacks. Run the same command again to resume an interrupted backup.
    ///
    /// The exit code is 1 if no node can provide a shard, or if the repository has corruption that the run
    /// cannot repair.
    Backup(BackupArgs),
    /// List the snapshots in a repository, oldest first.
    #[command(name = "backup list")]
    BackupList(ListArgs),
    /// Read all files of a repository and verify their checksums.
    ///
    /// The exit code is 1 if a file is missing or corrupt, or if the newest snapshot is incomplete.
    #[command(name = "backup verify")]
    BackupVerify(VerifyArgs),
    /// Remove old snapshots from a repository, and the files that no other snapshot needs.
    ///
    /// A snapshot stays if any `-keep` flag selects it. The flags count snapshots separately for
    /// each cluster, database and retention policy that was backed up, and for those with a time range. Days,
    /// weeks and months are in UTC. A snapshot also stays until a newer one that is kept covers its whole
    /// time range. The last one before the drop of a database or retention policy stays for a week, or for
    /// the days of `-keep-daily` if that is longer.
    #[command(name = "backup prune")]
    BackupPrune(PruneArgs),
    /// Restore a backup into a stopped or running server.
    ///
    /// Takes the newest snapshot that has the requested data, and prints its plan first. Existing data is
    /// kept. If a point exists in both places, the server's value wins unless `-replace` is given. What
    /// cannot be restored is listed, and the exit code is 1.
    Restore(RestoreArgs),
    /// Examine a backup, or the data directory of a stopped server.
    ///
    /// Of a repository, `verify` reads all snapshots, and the other commands read those that `restore` would.
    /// Nothing in the directory is modified. Without `DIRECTORY`, the data directory is taken from the
    /// configuration. The exit code is 1 if corruption is found.
    Inspect(InspectArgs),
    /// Import the data of an InfluxDB 1.x or 2.x server.
    ///
    /// Imports databases, retention policies, users, continuous queries, subscriptions and all points. Of
    /// 2.x, it imports buckets, their mappings, 1.x users, tokens and all points. The source is not modified.
    /// Run the same command again to resume an interrupted import. The exit code is 0 only if nothing is
    /// missing.
    #[command(alias = "move-in")]
    ImportInfluxdb(ImportArgs),
    /// Convert a stopped server or a backup to an InfluxDB 1.x directory.
    ///
    /// Exports databases, retention policies, users, continuous queries, subscriptions and all points. The
    /// server's data is not changed.
    #[command(alias = "move-out")]
    ExportInfluxdb(ExportArgs),
    /// Print the version. `tidemarkd -version` does the same.
    Version,
}

#[derive(Debug, PartialEq, Args)]
pub struct RunArgs {
    /// Configuration file. Default: the file named by `TIDEMARK_CONFIG_PATH` or `INFLUXDB_CONFIG_PATH`, or
    /// else the first of `~/.tidemark/tidemark.conf` and `/etc/tidemark/tidemark.conf` that exists. Use
    /// `/dev/null` to load no file.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub config: Option<PathBuf>,
    /// Write the process ID to this file.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub pidfile: Option<PathBuf>,
    /// Join the cluster of these nodes, or form one if all of them are empty and have this list.
    #[arg(long, value_name = "HOST:PORT,...")]
    pub join: Option<String>,
    /// Host name that other nodes use to reach this node.
    #[arg(long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Serve a single client, on this Unix socket only. Commands such as `import-influxdb` use this to open
    /// the directories of a stopped server.
    #[arg(long, alias = "receive", value_name = "PATH", value_parser = path)]
    pub offline_socket: Option<PathBuf>,
    /// Ignored. Accepted for compatibility with InfluxDB.
    #[arg(long, value_name = "FILE")]
    cpuprofile: Option<String>,
    /// Ignored. Accepted for compatibility with InfluxDB.
    #[arg(long, value_name = "FILE")]
    memprofile: Option<String>,
}

#[derive(Debug, PartialEq, Args)]
pub struct ConfigArgs {
    /// Configuration file. The default is the same as for `run`.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub config: Option<PathBuf>,
    /// Print secrets instead of `[REDACTED]`.
    #[arg(long)]
    pub show_secrets: bool,
    /// The flags of `run` are ignored, so that a script can pass the same flags to both commands.
    #[arg(long = "pidfile", hide = true)]
    #[arg(aliases = ["join", "hostname", "offline-socket", "receive", "cpuprofile", "memprofile"])]
    ignored: Option<String>,
}

#[derive(Debug, PartialEq, Args)]
pub struct InspectArgs {
    #[command(subcommand)]
    pub command: InspectCommand,
    /// Configuration file of the server. The default is the same as for `run`.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub selection: Selection,
    #[command(flatten)]
    pub choice: SnapshotChoice,
    /// With `report`: summarize by measurement.
    #[arg(long)]
    pub measurements: bool,
    /// With `dump`: also print the values, as line protocol.
    #[arg(long)]
    pub values: bool,
    /// With `export`: write to this file instead of standard output.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub path: Option<PathBuf>,
    /// With `export`: compress the output with gzip.
    #[arg(long)]
    pub compressed: bool,
    /// With `export`: write only the shards that the metadata does not list for this node, as after restoring
    /// an older meta directory. They go into a database of this name, with a retention policy for each shard
    /// group.
    #[arg(long, value_name = "DATABASE")]
    pub unlisted: Option<String>,
}

#[derive(Debug, PartialEq, Subcommand)]
pub enum InspectCommand {
    /// Summarize the data by retention policy and shard group. This is the default.
    Report(InspectedDirectory),
    /// Read all data, verify its checksums, and list any corruption.
    Verify(InspectedDirectory),
    /// List the series and blocks of one TSM file.
    Dump {
        #[arg(value_parser = path)]
        file: PathBuf,
    },
    /// Write line protocol in the format of `tidemark -export`, including the readable parts of corrupt
    /// files. `TMPDIR` needs space for the files of one shard at a time, and for the contents of the WALs if
    /// the server was killed.
    Export(InspectedDirectory),
}

#[derive(Debug, PartialEq, Args)]
pub struct InspectedDirectory {
    #[arg(value_name = "DIRECTORY", value_parser = path)]
    pub dir: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Args)]
pub struct ImportArgs {
    /// The directory of a stopped InfluxDB server (with `meta`, `data` and `wal`, or with `influxd.bolt` and
    /// `engine`), its configuration file, or a directory of InfluxDB backups. With `-verify`, also the URL of
    /// a running InfluxDB 1.x.
    #[arg(value_parser = path)]
    pub source: PathBuf,
    /// Which files to read if the source has those of both InfluxDB 1.x and 2.x, as it does after an upgrade.
    /// Either `1` or `2`. The 1.x files lack everything that was written after the upgrade.
    #[arg(long, value_name = "VERSION")]
    pub influxdb_version: Option<InfluxdbVersion>,
    /// With InfluxDB 2: import only the organization with this name or ID. This is required if two
    /// organizations use the same name for a bucket or database.
    #[arg(long, value_name = "NAME")]
    pub org: Option<String>,
    /// With InfluxDB 2: what to do if a token or user has access to only some buckets of a database. `widen`
    /// grants the whole database, and `skip` leaves the grant out. Without this flag, that is a conflict.
    #[arg(long, value_name = "CHOICE")]
    pub partial_grants: Option<PartialGrants>,
    /// Configuration file of the Tidemark server to import into, which must be stopped. The default is the
    /// same as for `run`.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub config: Option<PathBuf>,
    /// Import into the running Tidemark server at this HTTP address instead. To fail over, list several
    /// nodes, separated by commas.
    #[arg(long, value_name = "HOST:PORT", default_value = "")]
    pub host: String,
    #[command(flatten)]
    pub login: Login,
    /// Import only databases, retention policies and users. The points can be imported later.
    #[arg(long, alias = "catalogue")]
    pub meta_only: bool,
    /// With `-host`: complete the migration. Create the continuous queries and subscriptions, and set the
    /// durations of the imported retention policies, so that old data starts to expire. Runs without this
    /// flag skip these steps. Use the same `-work` directory as in those runs: it lists the policies that
    /// they created. Shard groups that it does not list as imported are compared first.
    #[arg(long)]
    pub finish: bool,
    /// Work directory for temporary files and progress. It must be new, empty, or the work directory of an
    /// earlier run. Default: `move-in` in the data directory, or `./tidemark-move-in` with `-host`.
    #[arg(long, value_name = "DIRECTORY", value_parser = path)]
    pub work: Option<PathBuf>,
    /// Leave out absent and unlisted shards or archives, and keep Tidemark's values where the source has
    /// changed since an earlier import. Corrupt files are still errors. Also leave out the tokens that cannot
    /// be imported. With `-finish`, accept an incomplete import, but never a difference that `-verify` finds.
    #[arg(long)]
    pub ignore_missing: bool,
    /// Import the shard groups that an earlier run completed again. Points that were deleted since come back.
    #[arg(long)]
    pub reimport: bool,
    /// Compare the source's points with Tidemark's, and list the differences. With `-finish`, finish only if
    /// Tidemark has every value of the source.
    #[arg(long)]
    pub verify: bool,
    /// If a point exists in both places, take the source's value. Points that only Tidemark has are kept. Use
    /// it only before clients write to Tidemark.
    #[arg(long)]
    pub replace: bool,
    /// `create` or `skip` the subscriptions. Skip them in a rehearsal, because they change data on other
    /// servers. Default: `create`.
    #[arg(long, value_name = "CHOICE")]
    pub subscriptions: Option<SubscriptionChoice>,
    /// Print the plan, and change nothing.
    #[arg(long, alias = "plan")]
    pub dry_run: bool,
}

/// A major version of InfluxDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum InfluxdbVersion {
    #[value(name = "1")]
    V1,
    #[value(name = "2")]
    V2,
}

/// What becomes of a permission that covers only a part of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PartialGrants {
    Widen,
    Skip,
}

#[derive(Debug, PartialEq, Args)]
pub struct ExportArgs {
    /// Where to write the data. It must be new or empty. To start influxd on it, set `[meta] dir` to
    /// `DIRECTORY/meta`, `[data] dir` to `DIRECTORY/data`, and `[data] wal-dir` to `DIRECTORY/wal`.
    #[arg(value_name = "DIRECTORY", value_parser = path)]
    pub dir: PathBuf,
    /// Configuration file of the stopped Tidemark server. The default is the same as for `run`.
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub config: Option<PathBuf>,
    /// Export what `restore` would take from this repository instead. Use this for a cluster, because a
    /// backup has the data of all nodes.
    #[arg(long, value_name = "REPOSITORY", value_parser = path)]
    pub backup: Option<PathBuf>,
    #[command(flatten)]
    pub choice: SnapshotChoice,
    /// Print the plan, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// How to authenticate with a running server. An empty value is the same as an absent flag.
#[derive(Debug, PartialEq, Args)]
pub struct Login {
    /// Name of an admin user on the running server. Default: `INFLUX_USERNAME`.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub username: String,
    /// Password of that user, or a token, which needs no name. Default: `INFLUX_PASSWORD`.
    #[arg(long, default_value = "")]
    pub password: String,
    /// Do not verify the server's HTTPS certificate.
    #[arg(long = "unsafeSsl")]
    pub unsafe_ssl: bool,
}

/// The database and retention policy that a command is limited to.
#[derive(Debug, PartialEq, Args)]
pub struct Selection {
    /// Include only this database.
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Short for `-database`.
    #[arg(long, value_name = "NAME")]
    db: Option<String>,
    /// Include only this retention policy of the database.
    #[arg(long, value_name = "NAME")]
    retention: Option<String>,
    /// Short for `-retention`.
    #[arg(long, value_name = "NAME")]
    rp: Option<String>,
}

impl Selection {
    /// Returns whether a flag has an empty value, as an unset shell variable gives it.
    pub fn has_empty_name(&self) -> bool {
        [&self.database, &self.db, &self.retention, &self.rp].iter().any(|name| name.as_deref() == Some(""))
    }

    /// Returns the selected database, or an empty string if all databases are selected.
    pub fn database(&self) -> &str {
        self.database.as_deref().or(self.db.as_deref()).unwrap_or_default()
    }

    /// Returns the selected retention policy, or an empty string if all policies are selected.
    pub fn retention_policy(&self) -> &str {
        self.retention.as_deref().or(self.rp.as_deref()).unwrap_or_default()
    }
}

/// Parses a path. Unlike clap's default parser, it accepts an empty one, as in `-pidfile ""`.
pub(crate) fn path(text: &str) -> Result<PathBuf, Infallible> {
    Ok(text.into())
}

/// Returns the configuration file to load, given the value of `-config`.
pub fn config_file(flag: Option<&PathBuf>) -> Option<PathBuf> {
    let env_path = ["TIDEMARK_CONFIG_PATH", "INFLUXDB_CONFIG_PATH"].into_iter().find_map(std::env::var_os);
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".tidemark/tidemark.conf"));
    let mut defaults = home.into_iter().chain([PathBuf::from("/etc/tidemark/tidemark.conf")]);
    flag.cloned().or(env_path.map(PathBuf::from)).or_else(|| defaults.find(|path| path.exists()))
}

/// A valid command line.
#[derive(Debug, PartialEq)]
pub enum Request {
    /// Run a command. Its `name` is the prefix of error messages.
    Command { name: String, command: Command },
    /// Print this help text.
    Help(String),
}

/// An invalid command line, as a message for standard error.
#[derive(Debug)]
pub struct UsageError(String);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

/// Parses the arguments that follow the program name.
pub fn parse(arguments: &[String]) -> Result<Request, UsageError> {
    let program = definition();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let overview = || Request::Help(Page::new("tidemarkd", &program).to_text());
    let help_flag = ["-help".to_owned()];
    let find_two_words = |first: &str, second: &str| {
        program.find_subcommand(format!("{first} {second}")).map(clap::Command::get_name)
    };
    let (name, arguments) = match words[..] {
        ["help", first, second, ..] if let Some(name) = find_two_words(first, second) => {
            (name, &help_flag[..])
        }
        [first, second, ..] if let Some(name) = find_two_words(first, second) => (name, &arguments[2..]),
        ["help", "cluster"] | ["cluster", "-h" | "-help" | "--help"] => return Ok(overview()),
        ["cluster", ..] => {
            let names = program.get_subcommands().filter_map(|it| it.get_name().strip_prefix("cluster "));
            return Err(UsageError(format!(
                "cluster: the next word must be one of: {}",
                Vec::from_iter(names).join(", ")
            )));
        }
        ["help", topic, ..] if !topic.starts_with('-') => (topic, &help_flag[..]),
        ["help" | "-h" | "-help" | "--help", ..] => return Ok(overview()),
        ["version" | "-version" | "--version", ..] => ("version", &[][..]),
        [name, ..] if !name.starts_with('-') => (name, &arguments[1..]),
        _ => ("run", arguments),
    };
    let Some(subcommand) = program.find_subcommand(name) else {
        return Err(UsageError(format!(
            "unknown command \"{}\"\nRun 'tidemarkd help' for usage",
            redact(name)
        )));
    };
    let name = subcommand.get_name().to_owned();
    let message = match go_flags::parse(&program, Some(subcommand), arguments, &EXTRA_FALSE_VALUES) {
        Ok(matches) => match Command::from_arg_matches(&matches) {
            Ok(command) => return Ok(Request::Command { name, command }),
            Err(error) => error.kind().to_string(),
        },
        Err(Error::Help) => {
            return Ok(Request::Help(Page::new(&format!("tidemarkd {name}"), subcommand).to_text()));
        }
        Err(Error::Flag(message)) => message,
        Err(Error::Arguments(arguments)) => format!("unexpected argument: {arguments}"),
    };
    Err(UsageError(format!("{name}: {message}\nRun 'tidemarkd help {name}' for usage")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Request, String> {
        super::parse(&go_flags::split(line)).map_err(|error| error.0)
    }

    fn command(line: &str) -> Command {
        match parse(line) {
            Ok(Request::Command { command, .. }) => command,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[track_caller]
    fn check_same(line: &str, expected: &str) {
        assert_eq!(parse(line).unwrap(), parse(expected).unwrap());
    }

    #[test]
    fn flags_and_arguments_may_come_in_any_order() {
        let Command::ImportInfluxdb(args) = command("import-influxdb -host a:1 /source --config=x -finish")
        else {
            panic!("wrong command");
        };
        assert_eq!((args.host.as_str(), args.config), ("a:1", Some("x".into())));
        assert_eq!((args.finish, args.source), (true, "/source".into()));
        check_same("inspect -db d verify dir -rp r", "inspect verify -db d -rp r dir");
        check_same("backup -portable dir -portable=no", "backup -- dir");
    }

    #[test]
    fn default_commands_are_run_and_report() {
        check_same("", "run");
        check_same("-config x -pidfile=", "run --pidfile= --config x");
        check_same("inspect", "inspect report");
        check_same("inspect -measurements dir", "inspect report dir -measurements");
    }

    #[test]
    fn old_names_are_hidden_aliases() {
        check_same(
            &["move-in", "-catalogue", "-plan", "dir"].join(" "),
            "import-influxdb -meta-only -dry-run dir",
        );
        check_same("move-in -plan -dry-run=false dir", "import-influxdb dir");
        check_same("move-out dir", "export-influxdb dir");
        check_same("help move-in", "help import-influxdb");
        check_same("-receive socket", "-offline-socket socket");
        let help = format!("{:?}", ["help", "help run", "help import-influxdb"].map(parse));
        for old in [" move-in", "move-out", "-catalogue", "-plan", "-receive"] {
            assert!(!help.contains(old), "{old}");
        }
    }

    #[test]
    fn help_and_version_have_several_spellings() {
        for line in ["-h", "-help", "--help", "help -x"] {
            check_same(line, "help");
        }
        check_same("backup -h", "help backup");
        check_same("backup a b --help", "help backup more");
        check_same("inspect dump -h", "help inspect");
        check_same("-config x -h", "help run");
        assert!(matches!(parse("help help"), Ok(Request::Help(_))));
        assert_eq!(command("--version more"), Command::Version);
    }

    #[test]
    fn backup_commands_have_two_words() {
        assert!(matches!(command("backup list dir"), Command::BackupList(_)));
        assert!(matches!(command("backup prune -keep-last 1 dir"), Command::BackupPrune(_)));
        assert!(matches!(command("backup ./list"), Command::Backup(_)));
        check_same("help backup verify", "backup verify -h");
        assert!(parse("backup list").unwrap_err().starts_with("backup list: missing argument REPOSITORY"));
    }

    #[test]
    fn config_ignores_the_flags_of_run() {
        assert!(matches!(command("config -join a -pidfile b -hostname c -cpuprofile d"), Command::Config(_)));
    }

    #[test]
    fn long_and_short_selectors_must_agree() {
        for flags in ["-database a -db b", "-rp a -retention b"] {
            assert!(parse(&format!("backup {flags} dir")).unwrap_err().contains("takes one value"));
        }
        let Command::Backup(args) = command("backup -database a -db a -rp c dir") else {
            panic!("wrong command")
        };
        assert_eq!((args.selection.database(), args.selection.retention_policy()), ("a", "c"));
    }

    #[test]
    fn errors_name_the_command_and_quote_no_password() {
        let check = |line, expected| assert_eq!(parse(line).unwrap_err().lines().next(), Some(expected));
        check("nope", "unknown command \"nope\"");
        check("help nope", "unknown command \"nope\"");
        check("-x", "run: flag provided but not defined: -x");
        check("run stray", "run: unexpected argument: stray");
        check("move-in -host", "import-influxdb: flag needs an argument: -host");
        check("backup", "backup: missing argument REPOSITORY");
        check("backup a b", "backup: unexpected argument: b");
        check("inspect dump", "inspect: missing argument FILE");
        check("inspect a verify", "inspect: unexpected argument: verify");
        check("backup dir -password two words", "backup: unexpected argument: [REDACTED]");
        check("backup -rate -password=secret dir", "backup: flag needs an argument: -rate");
        check("backup -db -password secret", "backup: flag needs an argument: -db");
        check("-password=secret", "run: flag provided but not defined: -password");
    }
}
