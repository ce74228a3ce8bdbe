//! Compares a running InfluxDB, which is being written and forwards its writes with a delay, or drops them.
//!
//! Each round reads the source, the target and the source again. A value is equal if the target has what the
//! source had just before or after. It differs if that never happens while the source's value stays the same.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use ring::digest::{SHA256, digest};
use tidemark_cli::outln;
use tidemark_influxql::quote_ident;
use tidemark_meta::TokenHash;
use tidemark_shell::connection::{Address, Connection, RequestError, Target, percent_decode};
use tidemark_shell::socket::WaitHooks;

use super::compare::{Comparison, Name, Part, Values, span};
use super::policy::PolicyReader;
use super::report::Report;
use super::server::Server;
use super::{Mode, Verdict};
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::units::parse_time;
use crate::{Error, Result};

/// How long a difference must persist. A subscription normally forwards a write within milliseconds.
const PERSISTENCE: Duration = Duration::from_secs(2);
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// A value is unsettled once both have passed. They allow for all `COPIES_MAX` attempts.
const SETTLE_ROUNDS: u32 = 10;
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// How often a value is copied. A copy can overwrite a newer value that was forwarded at the same time.
const COPIES_MAX: u32 = 3;

/// Lines per write request: below the default `max-body-size` even if each has a string of 64 KB.
const WRITE_LINES: usize = 350;

/// How often the comparison starts, because a restart drops writes to ranges that were already compared.
const PASSES_MAX: u32 = 3;

/// The values that have not yet been seen to be equal. Each has the source's value, the time when that was
/// first seen or last copied, and the number of copies.
type Suspects = HashMap<Name, (Option<Vec<u8>>, Instant, u32)>;

pub(crate) fn is_url(source: &Path) -> bool {
    ["http://", "https://"].iter().any(|scheme| source.to_string_lossy().starts_with(scheme))
}

/// Compares the InfluxDB at `url` with the target, and returns whether they are equal. With `replace`, first
/// copies the values that are missing or different.
pub(crate) fn running(url: &str, client: &AdminClient, replace: bool) -> Result<bool> {
    let (connection, mut copied) = (connect(url, client)?, 0);
    for _ in 0..PASSES_MAX {
        let (source, target) = (Server::new(&connection, true), Server::new(&client.connection, false));
        let (initial, mut report) = ([source.continuity(), target.continuity()], Report::new(Mode::Exact));
        // Only an administrator may run this, and sees all databases.
        source.rows("SHOW SHARD GROUPS")?;
        let mut databases = source.rows("SHOW DATABASES")?.concat();
        databases.retain(|name| name != MONITOR_DATABASE);
        databases.first().ok_or("the source has no databases; check its URL")?;
        for database in &databases {
            for row in source.rows(&format!("SHOW RETENTION POLICIES ON {}", quote_ident(database)))? {
                let [policy, duration, ..] = &row[..] else { return Err("invalid list of policies".into()) };
                let names = [database.as_str(), policy];
                let comparison =
                    Comparison::new((client, &target), names, nanoseconds(duration), &mut report)?;
                compare_policy(comparison, &source, names, replace)?;
            }
        }
        report.copied += copied;
        if [source.continuity(), target.continuity()] == initial {
            return Ok(report.print(replace) == Verdict::Verified);
        }
        copied = report.copied;
        outln!("note: comparing again, because a server was unreachable and forwarded writes may be lost");
    }
    Err(format!("the comparison was interrupted {PASSES_MAX} times; run the command again").into())
}

fn connect(url: &str, client: &AdminClient) -> Result<Connection> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    if url.contains('?') {
        return Err("the URL cannot have parameters; give the login as http://USER:PASSWORD@HOST:PORT".into());
    }
    let (username, password) = login.split_once(':').unwrap_or((login, ""));
    let is_from_variable = password.is_empty();
    let [username, password] =
        [(username, "INFLUX_USERNAME"), (password, "INFLUX_PASSWORD")].map(|it| match it {
            ("", variable) => std::env::var(variable).unwrap_or_default(),
            (text, _) => percent_decode(text),
        });
    // The variable also holds the credentials for Tidemark, and InfluxDB must not learn one of its tokens.
    let is_token = username.is_empty()
        || tidemark_influxql::is_token_secret(&password)
        || (is_from_variable && has_token(client, &password)?);
    let password = if is_token { String::new() } else { password };
    let address = Address::parse(&format!("{scheme}://{rest}"), false)?;
    let (url, unsafe_ssl) = (address.url(), client.connection.target().unsafe_ssl);
    let connection =
        Connection::new(Target { address, unix: None, unsafe_ssl, username, password }, WaitHooks::default());
    // Only Tidemark has this route.
    match connection.with_timeout(SETTLE_TIME).exchange("GET", "move/room", &[], None) {
        Ok(_) => {
            Err(format!("{url} is a Tidemark server; give the URL of the InfluxDB to compare it with").into())
        }
        Err(RequestError::Rejected { status: ..=428, .. }) => {
            let version = connection.with_timeout(SETTLE_TIME).ping().ok().flatten().unwrap_or_default();
            if version.trim_start_matches('v').starts_with("2.") {
                let advice = "stop it and give its directory, or give the output of `influx backup`";
                return Err(format!("{url} is InfluxDB 2, which cannot be compared by URL; {advice}").into());
            }
            Ok(connection)
        }
        Err(failure) => Err(Error::from(failure).context(format!("failed to reach InfluxDB at {url}"))),
    }
}

/// Returns whether `secret` is a token of the target. An imported one can have any form.
fn has_token(client: &AdminClient, secret: &str) -> Result<bool> {
    let mut hash = TokenHash([0; 32]);
    hash.0.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    Ok(client.metadata()?.users.by_token(&hash).is_some())
}

/// Converts a duration such as `168h0m0s`. Only the infinite `0s` has no hours.
fn nanoseconds(duration: &str) -> i64 {
    let parts = duration.split(['h', 'm', 's']).zip([3600e9, 60e9, 1e9]);
    parts.map(|(count, unit)| count.parse().unwrap_or(0.0) * unit).sum::<f64>() as i64
}

fn compare_policy(
    mut comparison: Comparison<'_>,
    source: &Server,
    names: [&str; 2],
    replace: bool,
) -> Result<()> {
    let mut reader = PolicyReader::open(source, Some(names))?;
    comparison.measurements.extend(reader.measurements.keys().cloned());
    for row in source.rows("SHOW SHARD GROUPS")? {
        if let [_, database, policy, start, end, ..] = &row[..]
            && [database, policy] == names
        {
            // The first possible group starts before the first possible timestamp.
            comparison.boundaries.extend([start, end].into_iter().flat_map(|time| parse_time("", time)));
        }
    }
    for window in comparison.windows() {
        let parts = comparison.parts(window);
        comparison.narrow(&mut reader, parts, |comparison, reader, parts| {
            settle(comparison, reader, parts, replace.then_some(names))
        })?;
    }
    Ok(())
}

/// Reports the differences that persist, or copies the source's values to the policy `copy_to`.
fn settle(
    comparison: &mut Comparison<'_>,
    source: &PolicyReader<'_>,
    parts: &[Part],
    copy_to: Option<[&str; 2]>,
) -> Result<()> {
    let (Comparison { target, report, .. }, started) = (comparison, Instant::now());
    let mut pending = Vec::from_iter(parts.iter().map(|part| (part.clone(), Suspects::new())));
    for round in 0.. {
        let is_last = round >= SETTLE_ROUNDS && started.elapsed() > SETTLE_TIME;
        for (mut part, mut suspects) in std::mem::take(&mut pending) {
            let read_at = Instant::now();
            let readings = [source.read_part(&part)?, target.read_part(&part)?, source.read_part(&part)?];
            let Some(readings) = report.check(&part, Result::<Vec<Values>>::from_iter(readings)) else {
                continue;
            };
            if round == 0 {
                let names = readings[0].keys().chain(readings[1].keys());
                suspects
                    .extend(names.map(|it| (it.clone(), (readings[0].get(it).cloned(), Instant::now(), 0))));
            }
            let lines =
                judge(&part, &mut suspects, (&readings, read_at), copy_to.is_some() && !is_last, report);
            for lines in lines.chunks(WRITE_LINES) {
                if let Err(error) = target.server.write(copy_to.unwrap_or_default(), &lines.concat())? {
                    report.fail_part(&part, format!("failed to copy values: {error}"));
                }
            }
            part.time = suspects.keys().fold(0..0, |time, name| span(&time, &(name.1..name.1 + 1)));
            match suspects.len() {
                0 => {}
                count if is_last => {
                    report.fail_part(&part, format!("{count} values kept changing and did not settle"))
                }
                _ => pending.push((part, suspects)),
            }
        }
        if pending.is_empty() {
            break;
        }
        std::thread::sleep(ROUND_PAUSE);
    }
    Ok(())
}

/// Removes the suspects that are equal or have been reported. Returns a line for each value to copy.
fn judge(
    part: &Part,
    suspects: &mut Suspects,
    (readings, read_at): (&[Values], Instant),
    may_copy: bool,
    report: &mut Report,
) -> Vec<Vec<u8>> {
    let mut lines = Vec::new();
    suspects.retain(|name, (value, since, copies)| {
        let [before, found, after] = [0, 1, 2].map(|at| readings[at].get(name));
        if found == before || found == after {
            report.copied += u64::from(*copies > 0);
            return false;
        } else if [before, after] != [value.as_ref(); 2] {
            (*value, *since) = (after.cloned(), Instant::now());
        } else if read_at >= *since + PERSISTENCE {
            let Some(value) = after.filter(|_| may_copy && *copies < COPIES_MAX) else {
                report.add(part, 1, name, [after, found]);
                return false;
            };
            lines.push([&name.0[..], b"=", value, format!(" {}\n", name.1).as_bytes()].concat());
            (*since, *copies) = (Instant::now(), *copies + 1);
        }
        true
    });
    lines
}
