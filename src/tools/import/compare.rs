//! Plans and runs the comparisons of `-verify`.

use std::path::Path;

use tidemark_cli::server::ImportArgs;

use super::finish::refuse_replace;
use super::progress;
use super::source::Source;
use super::state::State;
use super::verify::{self, Mode, Verdict};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::plan::{Line, Plan};
use crate::common::target::Target;
use crate::common::temp_dir::TempDir;
use crate::common::work_dir::WorkDir;

/// Compares the files of a source.
pub(super) fn files(args: &ImportArgs, source: Source, target: &Target, mut plan: Plan) -> Result<bool> {
    progress::plan_gaps(&source, Line::Missing, &mut plan);
    let groups = Vec::from_iter(source.importable_groups());
    with_target(args, target, plan, |client, temp, is_complete| {
        Ok(verify::files(&source, &groups, client, temp, Mode::Exact, is_complete)? == Verdict::Verified)
    })
}

/// Compares a running InfluxDB.
pub(super) fn running(args: &ImportArgs, target: &Target, state: &State, mut plan: Plan) -> Result<bool> {
    let (url, replace) = (args.source.to_string_lossy(), args.replace);
    // The URL may have a password.
    plan.push(
        Line::Source,
        format!("the running InfluxDB at {}", url.rsplit('@').next().unwrap_or_default()),
    );
    if replace {
        plan.push(Line::Replace, "the values that Tidemark lacks, or that differ from InfluxDB's");
        let has_query = target.meta.databases.iter().any(|it| !it.continuous_queries.is_empty());
        plan.extend(Line::Conflict, refuse_replace(None, has_query, state, &target.meta));
    }
    with_target(args, target, plan, |client, _, _| verify::running(&url, client, replace))
}

/// Prints the plan, and calls `compare` with a client, a temporary directory, and whether the plan is
/// complete.
fn with_target(
    args: &ImportArgs,
    target: &Target,
    mut plan: Plan,
    compare: impl FnOnce(&AdminClient, &Path, bool) -> Result<bool>,
) -> Result<bool> {
    if target.meta.nodes.is_empty() {
        plan.push(
            Line::Conflict,
            "the target has never run; import first, or choose it with -host or -config",
        );
    }
    plan.carry_out(args.dry_run, |is_complete| {
        let work = args.work.as_deref().map(WorkDir::open).transpose()?;
        let temp = work
            .as_ref()
            .map(WorkDir::path)
            .or(target.data_dir())
            .map_or_else(TempDir::new, TempDir::new_in)?;
        Ok(target.with_client(temp.path(), |client| compare(client, temp.path(), is_complete))?
            && is_complete)
    })
}
