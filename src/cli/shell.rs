//! The command line of `tidemark`: the flags of InfluxDB's `influx`, and a few more.

use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser};

pub use crate::go_flags::Error;
use crate::go_flags::{self, redact};
use crate::help::Page;

const EXAMPLES: &str = "\
# Run a query on the database \"metrics\" and print indented JSON.
tidemark -database metrics -execute 'SELECT * FROM cpu' -format json -pretty
# Start an interactive session that uses this database.
tidemark -database metrics -host localhost -port 8086";

// For text flags, an empty value is the same as an absent flag, unless `parse` refuses it. The shell
// validates `-format`, `-precision` and `-consistency` itself, as `influx` does.

/// The shell of the Tidemark time-series database.
///
/// On a terminal it starts an interactive session. Otherwise it runs the statements on standard input. It
/// accepts the flags of InfluxDB's `influx`.
#[derive(Debug, Clone, PartialEq, Parser)]
#[command(name = "tidemark", after_help = EXAMPLES)]
pub struct Flags {
    /// Host name of the server, or several nodes to fail over between, as in `a:8086,b:8086`.
    #[arg(long, default_value = "localhost")]
    pub host: String,
    /// HTTP port of the server.
    #[arg(long, default_value = "8086")]
    pub port: u32,
    /// Connect through this Unix socket.
    #[arg(long, value_name = "PATH", default_value = "")]
    pub socket: String,
    /// URL path that follows the host and port, for a server behind a reverse proxy.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub path_prefix: String,
    /// Connect with HTTPS.
    #[arg(long)]
    pub ssl: bool,
    /// Do not verify the server's HTTPS certificate.
    #[arg(long = "unsafeSsl")]
    pub unsafe_ssl: bool,
    /// User to authenticate as. Default: `INFLUX_USERNAME`.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub username: String,
    /// Password of the user, or a token. Use `-password ''` to be prompted for it. Default:
    /// `INFLUX_PASSWORD`.
    #[arg(long)]
    pub password: Option<String>,
    /// Database to use. `-import` uses it for points that name none.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub database: String,
    /// Run this statement or shell command, then exit.
    #[arg(long, value_name = "COMMAND", default_value = "")]
    pub execute: String,
    /// Query language. Only InfluxQL is supported.
    #[arg(long = "type", value_name = "LANGUAGE", default_value = "influxql")]
    query_type: String,
    /// Output format. Default: `table` on a terminal, otherwise `column`. `-export` writes `line` or
    /// `parquet`.
    #[arg(
        long,
        value_name = "column|csv|json|flatcsv|ndjson|line|table|vertical|markdown|parquet",
        default_value = ""
    )]
    pub format: String,
    /// Timestamp format. Default: `rfc3339` on a terminal, otherwise `ns`. With `-import`, the unit of the
    /// file's timestamps, which can also be `us` or `auto`.
    #[arg(long, value_name = "rfc3339|h|m|s|ms|u|ns", default_value = "")]
    pub precision: String,
    /// Indent the output of the `json` format.
    #[arg(long)]
    pub pretty: bool,
    /// Consistency level of writes.
    #[arg(long, value_name = "any|one|quorum|all", default_value = "all")]
    pub consistency: String,
    /// Read data from this node only. 0 selects no particular node.
    #[arg(long, value_name = "ID", default_value = "0")]
    pub node: i64,
    /// Import the export, line protocol or, with `-format csv`, the CSV file at `-path`.
    #[arg(long)]
    pub import: bool,
    /// Import into this database instead of the one that the file names.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub newdb: String,
    /// Import into this retention policy. A file that names another is refused.
    #[arg(long, value_name = "POLICY", default_value = "")]
    pub rp: String,
    /// Export all databases, or only `-database`, in the format that `-import` reads. Writes to `-path`, or
    /// to standard output.
    #[arg(long)]
    pub export: bool,
    /// The measurement to export, or to import a CSV file into.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub measurement: String,
    /// Export only the points at or after this RFC 3339 time.
    #[arg(long, value_name = "TIME", default_value = "")]
    pub start: String,
    /// Export only the points before this RFC 3339 time.
    #[arg(long, value_name = "TIME", default_value = "")]
    pub end: String,
    /// File to import or to export to, or a new directory for Parquet. With `-import`, `-` means standard
    /// input.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub path: String,
    /// The file to import or export is compressed with gzip.
    #[arg(long)]
    pub compressed: bool,
    /// Limit the import to this many points per second. 0 means no limit.
    #[arg(long, value_name = "POINTS", default_value = "0")]
    pub pps: i64,
    /// Continue an interrupted import of the same file, and save the position after every batch.
    #[arg(long)]
    pub resume: bool,
    /// Write lines that the server rejects to this file, with the reasons. The file can be imported again.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub rejects: String,
    /// Import lines that are not valid UTF-8 unchanged.
    #[arg(long)]
    pub raw: bool,
    /// The CSV columns that are tags. Use `-tags ''` for none.
    #[arg(long, value_name = "A,B")]
    pub tags: Option<String>,
    /// The CSV column with the time, or those with the date and the time of day.
    #[arg(long, value_name = "COLUMN[,COLUMN]", default_value = "")]
    pub time: String,
    /// Format of the times in a CSV file, such as `%d.%m.%Y %H:%M`.
    #[arg(long, value_name = "FORMAT", default_value = "")]
    pub time_format: String,
    /// Zone of CSV times without an offset, such as `Europe/Berlin`, `UTC` or `+01:00`.
    #[arg(long, value_name = "ZONE", default_value = "")]
    pub zone: String,
    /// Skip this many lines before the header of a CSV file.
    #[arg(long, value_name = "LINES")]
    pub skip: Option<u64>,
    /// The numbers in a CSV file have a decimal comma, as in `1.234,5`.
    #[arg(long)]
    pub decimal_comma: bool,
    /// The numbers in a CSV file have a decimal point, as in `1,234.5`.
    #[arg(long)]
    pub decimal_point: bool,
    /// Types of CSV columns: `float`, `integer`, `unsigned`, `boolean`, `string` or `ignore`.
    #[arg(long, value_name = "A=TYPE,B=TYPE", default_value = "")]
    pub types: String,
    /// Of CSV rows with the same series and time, keep the last values instead of refusing the file.
    #[arg(long)]
    pub keep_last: bool,
    /// Check a CSV file and show what would be imported, but write nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Print the version and exit.
    #[arg(long)]
    pub version: bool,
}

/// Parses the arguments that follow the program name.
pub fn parse(arguments: &[String]) -> Result<Flags, Error> {
    let matches = go_flags::parse(&Flags::command(), None, arguments, &[])?;
    let flags = Flags::from_arg_matches(&matches).map_err(|error| Error::Flag(error.kind().to_string()))?;
    // An unset variable in a script must not send the points to the database that the file names.
    if flags.newdb.is_empty() && matches.value_source("newdb") == Some(ValueSource::CommandLine) {
        return Err(Error::Flag("invalid value \"\" for flag -newdb: the name is empty".to_owned()));
    }
    // Nor must it widen an export.
    for (name, value) in [("measurement", &flags.measurement), ("start", &flags.start), ("end", &flags.end)] {
        if value.is_empty() && matches.value_source(name) == Some(ValueSource::CommandLine) {
            return Err(Error::Flag(format!("invalid value \"\" for flag -{name}: the value is empty")));
        }
    }
    let language = redact(&flags.query_type);
    let reason = match language {
        "influxql" => return Ok(flags),
        "flux" => "Flux is not supported".to_owned(),
        _ => format!("unknown query language \"{language}\""),
    };
    Err(Error::Flag(format!("invalid value \"{language}\" for flag -type: {reason}")))
}

/// Returns the output of `-help`.
pub fn help() -> String {
    Page::new("tidemark", &Flags::command()).to_text()
}

impl Flags {
    /// Returns whether `-password` was given with an empty value.
    pub fn prompts_for_password(&self) -> bool {
        self.password.as_deref() == Some("")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Flags, Error> {
        super::parse(&go_flags::split(line))
    }

    #[test]
    fn flags_take_one_or_two_dashes_and_an_optional_equals_sign() {
        let flags = parse("-host h --port=99 -ssl --pretty=false -execute=a=b -unsafeSsl").unwrap();
        assert_eq!((flags.host.as_str(), flags.port, flags.execute.as_str()), ("h", 99, "a=b"));
        assert!(flags.ssl && flags.unsafe_ssl && !flags.pretty);
        let flags = parse("--").unwrap();
        assert_eq!((flags.host.as_str(), flags.port, flags.consistency.as_str()), ("localhost", 8086, "all"));
    }

    #[test]
    fn values_may_begin_with_a_dash() {
        let flags = parse("-path - -pps -5 -password -h -execute -- -database==x").unwrap();
        assert_eq!((flags.path.as_str(), flags.pps, flags.execute.as_str()), ("-", -5, "--"));
        assert_eq!((flags.password.as_deref(), flags.database.as_str()), (Some("-h"), "=x"));
    }

    #[test]
    fn the_last_occurrence_of_a_flag_wins() {
        assert_eq!(parse("-host a -ssl -raw=0 -host b -ssl=F -raw -raw=1"), parse("-host b -raw"));
        assert_eq!(parse("-type flux -type influxql"), parse(""));
    }

    #[test]
    fn an_empty_password_prompts() {
        assert!(super::parse(&["-password".into(), String::new()]).unwrap().prompts_for_password());
        assert!(parse("--password=").unwrap().prompts_for_password());
        assert!(!parse("-password x").unwrap().prompts_for_password());
        assert!(!parse("").unwrap().prompts_for_password());
    }

    #[test]
    fn errors_match_those_of_go() {
        let flag = |text: &str| Err(Error::Flag(text.to_owned()));
        assert_eq!(parse("-nope"), flag("flag provided but not defined: -nope"));
        assert_eq!(parse("-password x -ssl --nope=1"), flag("flag provided but not defined: -nope"));
        assert_eq!(parse("-host"), flag("flag needs an argument: -host"));
        assert_eq!(parse("-port x"), flag("invalid value \"x\" for flag -port: parse error"));
        assert_eq!(parse("-start="), flag("invalid value \"\" for flag -start: the value is empty"));
        assert_eq!(parse("-port x -h"), parse("-port x"));
        assert_eq!(parse("-port x -port 1"), parse("-port x"));
        assert_eq!(parse("-ssl=x"), flag("invalid boolean value \"x\" for -ssl: parse error"));
        assert_eq!(parse("---x"), flag("bad flag syntax: ---x"));
        assert_eq!(parse("-type flux"), flag("invalid value \"flux\" for flag -type: Flux is not supported"));
        assert_eq!(parse("-ssl stray words"), Err(Error::Arguments("stray words".to_owned())));
        assert_eq!(parse("stray -h"), Err(Error::Arguments("stray -h".to_owned())));
        assert_eq!(parse("-- -ssl"), Err(Error::Arguments("-ssl".to_owned())));
        assert_eq!(parse("-help"), Err(Error::Help));
    }

    #[test]
    fn errors_do_not_quote_passwords() {
        for line in [
            "stray -password hunter2",
            "-password two hunter2",
            "-password= hunter2",
            "-password= -hunter2",
            "-username -password hunter2",
            "-username -password -hunter2",
            "-port -password=hunter2",
            "-type -password=hunter2",
            "---password=hunter2",
            "-passwordhunter2",
            "-phunter2",
            "-password ab -hunter2",
            "-password=ab -hunter2",
            "-format -password=hunter2",
            "-execute create user a with password hunter2",
            "-pasword=hunter2",
            "http://me:hunter2@localhost",
        ] {
            let error = format!("{:?}", parse(line).unwrap_err());
            assert!(!error.contains("hunter2"), "{line}: {error}");
        }
        let statement = "create user a with password 'hunter2'".to_owned();
        assert_eq!(super::parse(&[statement]), Err(Error::Arguments("[REDACTED]".to_owned())));
    }
}
