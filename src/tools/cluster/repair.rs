//! `tidemarkd cluster repair`, which requests one page of shards after another.

use std::process::ExitCode;
use std::time::Instant;

use tidemark_cli::server::RepairArgs;
use tidemark_cli::{errln, outln};
use tidemark_meta::admin::counted;
use tidemark_meta::repair_report::{RepairReport, UnverifiedShard};

use super::{exit_code, explain, open, parse, print, request, retry, show};
use crate::Result;
use crate::common::units::format_duration;

/// Keeps the output of an outage readable. The JSON lists all shards.
const ROWS_MAX: usize = 100;

pub fn repair(args: &RepairArgs) -> Result<ExitCode> {
    let connection = open(&args.cluster)?;
    // Pages are retried, but a wrong address should fail at once.
    request(&connection, "GET", "status", &[])?;
    // A page takes as long as its largest shard.
    let connection = connection.with_watchdog_only();
    let (started, shard) = (Instant::now(), args.shard.map(|id| id.to_string()));
    let mut report = RepairReport::default();
    let progress = |text: &str| {
        if !args.cluster.json {
            errln!("{text}");
        }
    };
    progress("verifying files and comparing replicas");
    loop {
        let parameters = [("db", &args.database), ("shard", &shard), ("cursor", &report.next)];
        let parameters =
            Vec::from_iter(parameters.iter().filter_map(|(name, it)| Some((*name, it.as_deref()?))));
        let page = retry(|| connection.request_json("POST", "cluster/repair", &parameters), progress);
        // Like a GET, the request leaves no outcome to check.
        report.append(parse(&page.map_err(|failure| explain(&connection, "GET", &failure))?)?);
        if report.next.is_none() {
            break;
        }
        progress(&format!("{} after {}", summary(&report), format_duration(started.elapsed())));
    }
    show(&args.cluster, &serde_json::json!(report), print_report)?;
    Ok(exit_code(report.is_success()))
}

fn summary(report: &RepairReport) -> String {
    let (RepairReport { verified, repaired, remaining, .. }, failed) =
        (report, report.unverified.len() as u64);
    let total = counted(verified + failed + remaining, "shard");
    format!("verified {verified} of {total} ({repaired} repaired, {failed} failed)")
}

fn print_report(report: &RepairReport) {
    if !report.unverified.is_empty() {
        match report.unverified.len() {
            ..=ROWS_MAX => outln!("shards that were not verified:"),
            count => outln!("shards that were not verified ({ROWS_MAX} of {count}; -json lists all):"),
        }
        let header = ["SHARD", "DATABASE", "POLICY", "START", "END", "REASON"];
        print::table(header, report.unverified.iter().take(ROWS_MAX).map(row));
    }
    if report.being_written > 0 {
        outln!(
            "note: in {}, time ranges that are being written were checked for missing writes, not by value",
            counted(report.being_written, "shard")
        );
    }
    if report.may_omit_shards {
        outln!("PROBLEM: the node cannot confirm that its metadata is current, so there may be more shards");
    }
    outln!("{}", summary(report));
    if !report.is_success() {
        outln!("repair incomplete: fix the problems above, and run the command again");
    }
}

fn row(it: &UnverifiedShard) -> [String; 6] {
    let [id, database, policy, start, end] =
        print::shard_cells(it.id, &it.database, &it.retention_policy, it.start..it.end);
    [id, database, policy, start, end, it.reason.clone()]
}
