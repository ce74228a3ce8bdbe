//! The input of the generators: each program's clap definition, environment variables, exit codes and files.

use clap::{Command, CommandFactory};

use crate::help::{Entry, Page};

pub(crate) const REGENERATE: &str = "TIDEMARK_REGENERATE=1 cargo test -p tidemark-cli";

pub(crate) const FLAG_SYNTAX: &str = "\
    Flags work as in InfluxDB. Write `-name value` or `-name=value`, with one dash or two. A switch takes \
    no value, or `=true` or `=false`. `-h` and `-help` print help. If a flag is repeated, the last value \
    usually wins. However, `tidemarkd` collects all values of `-keep`, and refuses two different values of \
    `-database` or `-db`, `-retention` or `-rp`, `-measurement`, `-shard` and `-snapshot`.";

type Table = &'static [(&'static str, &'static str)];

pub(crate) struct Program {
    pub definition: Command,
    /// The one-line description that `apropos` shows.
    pub summary: &'static str,
    environment: Table,
    exit_codes: Table,
    files: Table,
}

impl Program {
    pub(crate) fn name(&self) -> &str {
        self.definition.get_name()
    }

    /// Returns the program's page, followed by one for each command.
    pub(crate) fn pages(&self) -> Vec<Page> {
        let commands = self.definition.get_subcommands();
        let commands =
            commands.map(|command| Page::new(&format!("{} {}", self.name(), command.get_name()), command));
        [Page::new(self.name(), &self.definition)].into_iter().chain(commands).collect()
    }

    /// Returns the sections that follow the commands (environment, exit status and files), with their
    /// headings.
    pub(crate) fn appendices(&self) -> [(&'static str, Vec<Entry>); 3] {
        let entries = |table: Table| table.iter().map(|&(term, text)| (term.into(), text.into())).collect();
        [
            ("Environment", entries(self.environment)),
            ("Exit status", entries(self.exit_codes)),
            ("Files", entries(self.files)),
        ]
    }
}

const CERTIFICATES: (&str, &str) = (
    "SSL_CERT_FILE",
    "PEM file of CA certificates for verifying an HTTPS server. Default: the system's bundle.",
);

const CERTIFICATE_DIRS: (&str, &str) =
    ("SSL_CERT_DIR", "Directories of such files, separated by colons. Their certificates are trusted too.");

pub(crate) fn server() -> Program {
    Program {
        definition: crate::server::definition(),
        summary: "server of the Tidemark time-series database",
        environment: &[
            ("TIDEMARK_CONFIG_PATH", "Configuration file to load if `-config` is not given."),
            ("INFLUXDB_CONFIG_PATH", "The same, used if `TIDEMARK_CONFIG_PATH` is not set."),
            (
                "TIDEMARK_SECTION_KEY",
                "Overrides a configuration key. For example, `TIDEMARK_HTTP_BIND_ADDRESS` sets `[http] \
                 bind-address`.",
            ),
            ("INFLUXDB_SECTION_KEY", "The same, used if the `TIDEMARK_` variable is not set."),
            ("INFLUX_USERNAME", "Default of `-username`."),
            (
                "INFLUX_PASSWORD",
                "Default of `-password`. Unlike the flag, it does not appear in process lists.",
            ),
            CERTIFICATES,
            CERTIFICATE_DIRS,
            ("TMPDIR", "Directory for the temporary files of `inspect export`."),
            ("ZONEINFO", "Directory of time zone files for `tz()`."),
            ("NOTIFY_SOCKET", "Set by systemd. The server reports its state to this socket."),
        ],
        exit_codes: &[
            ("0", "The command succeeded."),
            ("1", "The command line is invalid, the command failed, or data is missing or corrupt."),
            ("2", "A `cluster` command found a problem, answered no, or left its work incomplete."),
        ],
        files: &[
            ("/etc/tidemark/tidemark.conf", "Configuration of the packaged service."),
            ("/var/lib/tidemark", "Data directory of the packaged service."),
        ],
    }
}

pub(crate) fn shell() -> Program {
    Program {
        definition: crate::shell::Flags::command(),
        summary: "shell of the Tidemark time-series database",
        environment: &[
            ("INFLUX_USERNAME", "Default of `-username`."),
            (
                "INFLUX_PASSWORD",
                "Default of `-password`. Unlike the flag, it does not appear in process lists.",
            ),
            CERTIFICATES,
            CERTIFICATE_DIRS,
            (
                "TIDEMARK_SHELL_STRICT",
                "If `1`, a failed `use`, `precision`, `consistency` or `insert` ends a script with status 1.",
            ),
            ("TIDEMARK_HISTORY", "History file. If empty, history is not saved."),
            ("PAGER", "Program that shows long results in an interactive session."),
            ("LESS", "Options for `less`. Default: `-RS`."),
            ("NO_COLOR", "If set, the prompt and charts use no colors."),
        ],
        exit_codes: &[
            ("0", "The shell finished without errors."),
            ("1", "Failed to connect, run a statement, import or export, or got an unexpected argument."),
            ("2", "A flag is unknown, or its value is missing or cannot be parsed."),
        ],
        files: &[("~/.tidemark_history", "Default history file.")],
    }
}
