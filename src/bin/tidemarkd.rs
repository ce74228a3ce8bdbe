//! The server's process: flags → configuration → server::run; nothing else.

// These macros panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

use std::path::PathBuf;
use std::process::ExitCode;

use tidemark::http::INFLUXDB_VERSION;
use tidemark::server::{self, RunOptions};
use tidemark::{BUILD_BRANCH, BUILD_COMMIT};
use tidemark_cli::{errln, out, outln};
use tidemark_config::{ConfigError, EffectiveConfig, Secrets};
use tidemark_runtime::allocator::retain_freed_memory;

/// Freed on another core than it was made on: heaps of their own per thread keep that cheap.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
Runs and manages a Tidemark server.

Usage: tidemarkd [[command] [arguments]]

The commands are:

    backup               copy what a server has into a folder
    config               display the effective configuration
    help                 display this help message
    inspect              tell what is in the data folder of a stopped server, or in a backup
    move-in              take over the data of an InfluxDB 1.x
    move-out             write the data as a folder of an InfluxDB 1.x
    restore              bring a backup into a server
    run                  run node with existing configuration
    version              displays the Tidemark version

\"run\" is the default command.

Use \"tidemarkd [command] -help\" for more information about a command.
";

const RUN_HELP: &str = "\
Runs the Tidemark server.

Usage: tidemarkd run [flags]

    -config <path>
            Set the path to the configuration file.
            This defaults to the environment variable TIDEMARK_CONFIG_PATH or
            INFLUXDB_CONFIG_PATH, ~/.tidemark/tidemark.conf, or /etc/tidemark/tidemark.conf if a file
            is present at any of these locations.
            Disable the automatic loading of a configuration file using
            the null device (such as /dev/null).
    -pidfile <path>
            Write process ID to a file.
    -join <host:port,...>
            Become a member of the cluster that these nodes are of; one that answers is enough.
    -hostname <name>
            The name by which other nodes reach this one.
    -receive <path>
            Serve one program alone, at a Unix socket: what move-in starts on the folders of a stopped server.
    -cpuprofile <path>, -memprofile <path>
            Accepted for compatibility; without effect.
";

const CONFIG_HELP: &str = "\
Displays the effective configuration.

Usage: tidemarkd config [flags]

    -config <path>
            Set the path to the initial configuration file.
    -show-secrets
            Print secrets instead of [REDACTED].
";

fn main() -> ExitCode {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    let command = match arguments.first() {
        Some(first) if matches!(first.as_str(), "-h" | "-help" | "--help") => "help".to_owned(),
        Some(first) if matches!(first.as_str(), "-version" | "--version") => "version".to_owned(),
        Some(first) if !first.starts_with('-') => arguments.remove(0),
        _ => "run".to_owned(),
    };
    // `help X` is `X -h`.
    let command = if command == "help" && arguments.first().is_some_and(|next| !next.starts_with('-')) {
        let asked = arguments.remove(0);
        arguments = vec!["-h".to_owned()];
        asked
    } else {
        command
    };
    let done = match command.as_str() {
        "run" => run(&arguments),
        "config" => config(&arguments),
        "version" => {
            outln!("Tidemark v{} (git: {BUILD_BRANCH} {BUILD_COMMIT})", env!("CARGO_PKG_VERSION"));
            outln!("serves the interface of InfluxDB v{INFLUXDB_VERSION}");
            Ok(())
        }
        "backup" => return tidemark_tools::backup(&arguments),
        "restore" => return tidemark_tools::restore(&arguments, found_config),
        "inspect" => return tidemark_tools::inspect(&arguments, found_config),
        "move-in" => return tidemark_tools::import_influxdb(&arguments, found_config),
        "move-out" => return tidemark_tools::export_influxdb(&arguments, found_config),
        "help" => {
            out!("{HELP}");
            Ok(())
        }
        unknown => {
            errln!("unknown command \"{unknown}\"\nRun 'tidemarkd help' for usage");
            return ExitCode::FAILURE;
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            errln!("{command}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[String]) -> Result<(), String> {
    let Some(flags) = Flags::parse(arguments)? else {
        out!("{RUN_HELP}");
        return Ok(());
    };
    end_on_panic();
    retain_freed_memory();
    let text = |value: Option<PathBuf>| value.map(|value| value.to_string_lossy().into_owned());
    server::run(&RunOptions {
        config: flags.config.or_else(found_config),
        pidfile: flags.pidfile,
        join: text(flags.join),
        hostname: text(flags.hostname),
        receive: flags.receive,
    })
}

/// A panic ends the whole process, not one core of it. Release builds do so by their profile, others by this.
fn end_on_panic() {
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tell(panic);
        std::process::abort();
    }));
}

fn config(arguments: &[String]) -> Result<(), String> {
    let is_switch = |argument: &String| matches!(argument.as_str(), "-show-secrets" | "--show-secrets");
    let (switches, arguments): (Vec<_>, Vec<_>) = arguments.iter().cloned().partition(is_switch);
    let secrets = if switches.is_empty() { Secrets::Redact } else { Secrets::Show };
    let Some(flags) = Flags::parse(&arguments)? else {
        out!("{CONFIG_HELP}");
        return Ok(());
    };
    let file = flags.config.or_else(found_config);
    let told = |error: ConfigError| error.to_string();
    let effective = EffectiveConfig::load(file.as_deref(), |name| std::env::var(name).ok()).map_err(told)?;
    server::validate_config(&effective.config().map_err(told)?)?;
    let idle = effective.ignored_keys();
    if !idle.is_empty() {
        errln!("set, but without effect here: {}", idle.join(", "));
    }
    out!("{}", effective.to_text(secrets));
    Ok(())
}

/// Where a configuration is looked for when none is named.
fn found_config() -> Option<PathBuf> {
    let named = ["TIDEMARK_CONFIG_PATH", "INFLUXDB_CONFIG_PATH"].into_iter().find_map(std::env::var_os);
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".tidemark/tidemark.conf"));
    let usual = home.into_iter().chain([PathBuf::from("/etc/tidemark/tidemark.conf")]);
    named.map(PathBuf::from).or_else(|| usual.into_iter().find(|path| path.exists()))
}

#[derive(Default)]
struct Flags {
    config: Option<PathBuf>,
    pidfile: Option<PathBuf>,
    join: Option<PathBuf>,
    hostname: Option<PathBuf>,
    receive: Option<PathBuf>,
}

impl Flags {
    /// `-name value` and `-name=value`, with one dash or two. `None`: help was asked for.
    fn parse(arguments: &[String]) -> Result<Option<Self>, String> {
        let mut flags = Self::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let Some(flag) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
                return Err(format!("unexpected argument: {argument}"));
            };
            let (name, given) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag, None),
            };
            if matches!(name, "h" | "help") {
                return Ok(None);
            }
            let slot = match name {
                "config" => Some(&mut flags.config),
                "pidfile" => Some(&mut flags.pidfile),
                "join" => Some(&mut flags.join),
                "hostname" => Some(&mut flags.hostname),
                "receive" => Some(&mut flags.receive),
                "cpuprofile" | "memprofile" => None,
                _ => return Err(format!("flag provided but not defined: -{name}")),
            };
            let value = given.or_else(|| arguments.next().cloned());
            let value = value.ok_or_else(|| format!("flag needs an argument: -{name}"))?;
            if let Some(slot) = slot {
                *slot = Some(PathBuf::from(value));
            }
        }
        Ok(Some(flags))
    }
}
