//! Plans and runs the steps of `import-influxdb` that change the target.
//!
//! Databases, retention policies and users come first, and then the points. Continuous queries follow, then
//! subscriptions, and retention resumes only if nothing is missing.

use std::collections::BTreeSet;

use tidemark_cli::outln;
use tidemark_cli::server::{ImportArgs, SubscriptionChoice};
use tidemark_meta::{ClusterMeta, MetaError};

use super::importer::Importer;
use super::progress::Totals;
use super::skipped::SkippedFile;
use super::source::{ShardFiles, Source};
use super::state::State;
use super::step::{Pass, Step};
use super::verify::{self, Mode, Verdict};
use super::{finish, progress, released, retention};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::{Expiry, MONITOR_DATABASE};
use crate::common::metadata::{
    ExistingResults, Objects, Outcome, QUERY_DELAY_NS, Queries, plan_buckets, plan_containers,
    plan_subscriptions,
};
use crate::common::pinned_names::PinnedNames;
use crate::common::plan::{Line, Plan};
use crate::common::target::Target;
use crate::common::temp_dir::TempDir;
use crate::common::work_dir::WorkDir;

pub(super) struct Migration {
    step: Step,
    ignore_missing: bool,
    source: Source,
    state: State,
    /// The IDs of the groups whose values the target must have before `-finish` changes anything.
    compared: Option<BTreeSet<u64>>,
    containers: Objects,
    /// `None` unless this step is the last one.
    services: Option<(Queries, Objects)>,
}

impl Migration {
    pub(super) fn plan(
        args: &ImportArgs,
        step: Step,
        mut source: Source,
        target: &Target,
        mut state: State,
        plan: &mut Plan,
    ) -> Result<Self> {
        let (meta, now, is_running) = (&target.meta, target.now_ns(), target.client().is_some());
        let renamed = state.progress.names.check_names_in(&source.schema, meta).err();
        let alternative = |error| format!("{error}, or use another -work to import under the source's names");
        plan.extend(Line::Conflict, renamed.map(alternative));
        retention::record_paused(&source, &mut state.progress, meta, now);
        let last_run = source.schema.queries().find_map(|(_, query)| Some(query.run.as_ref()?.last_run));
        let source_end = last_run.map(|it| it.saturating_add(QUERY_DELAY_NS));
        if let Step::Finish { .. } = step {
            finish::rewind_queries(&mut source.schema, &state.progress, meta, plan);
        }
        let (mut is_last, mut missing, mut with_dropped) = (false, Vec::new(), source.schema.clone());
        let mut compared = None;
        match step {
            Step::Import { pass, .. } => {
                plan_import(&source, pass, target, &mut state, plan)?;
                (is_last, missing) = (!is_running, source.missing_ranges());
            }
            Step::Finish { verify } => {
                finish::plan_other_objects(&source.schema, &state.progress, meta, plan);
                plan.extend(Line::LeftOut, finish::remove_dropped(&mut source, &state.progress, meta));
                if verify {
                    compared = Some(plan_full_comparison(&source, plan));
                } else if !args.ignore_missing {
                    compared = Some(finish::plan_unrecorded(&source, &state, meta, plan))
                        .filter(|it| !it.is_empty());
                    if compared.is_some() {
                        let users =
                            finish::remove_unrecorded_users(&mut source.schema, &mut state.progress, meta);
                        plan.extend(Line::LeftOut, users);
                    }
                }
                let note =
                    "the source has no continuous queries; if you dropped them there, create them again";
                plan.extend(Line::Note, with_dropped.queries().next().is_none().then(|| note.to_owned()));
                let queries = finish::remove_dropped_queries(&mut with_dropped, &source.schema);
                plan.extend(Line::LeftOut, queries.into_iter().filter(|_| !args.ignore_missing));
                is_last = true;
            }
            _ => {}
        }
        if let Some(access) = &source.access {
            access.plan(&mut source.schema, meta, plan);
        }
        let schema = retention::plan_pause(&source, is_running && !is_last, &mut state.progress, meta, plan);
        let mut containers = plan_containers(&schema, meta, plan);
        containers.append(plan_buckets(&schema, meta, Line::Conflict, plan));
        // A stopped server is started with this release.
        let unsupported = containers.first_unsupported(meta).filter(|_| is_running);
        plan.extend(Line::Conflict, unsupported.map(|it| format!("{it}: {}", MetaError::UpgradeIncomplete)));
        if step != Step::Metadata {
            let expired = retention::expired_groups(&source, &Expiry { schema: &schema, target: meta, now });
            let note = |((database, policy), count)| {
                format!("retention deletes {count} expired shard groups of {database}.{policy}")
            };
            plan.extend(Line::Note, expired.into_iter().map(note));
        }
        let services = is_last.then(|| {
            retention::plan_resume(&source, &state.progress, meta, now, plan);
            let choice = args.subscriptions.or(Some(SubscriptionChoice::Create));
            // A query that needs a dropped policy is missing, so retention keeps its input.
            let schema = if args.ignore_missing { &source.schema } else { &with_dropped };
            let mut queries = Queries::plan(schema, target, ExistingResults::Recompute, &missing, plan);
            // The backup with which the migration began proves nothing about later windows.
            let is_own = |id| {
                source
                    .schema
                    .databases
                    .iter()
                    .filter_map(|it| meta.database(&it.name))
                    .any(|it| it.id.0 == id)
            };
            let is_final = !source.is_backup
                || state.progress.started.iter().any(|it| is_own(it.0) && Some(it.1) < last_run);
            if let Step::Finish { verify } = step
                && !(verify && is_final)
            {
                // A backup may not be the source's last state, so only the operator can rely on it.
                let needs_input = !verify
                    && !args.ignore_missing
                    && !source.is_backup
                    && queries.may_keep_partial_result(target);
                let mut verified_until = source_end.filter(|_| verify);
                if needs_input {
                    plan.push(
                        Line::Note,
                        "all values are compared first, to recompute results that may be partial",
                    );
                    compared = Some(plan_full_comparison(&source, plan));
                    // A copy of older files has new modification times.
                    verified_until = source_end.min(verify::newest_time(&source));
                }
                queries.keep_unverified(verified_until, args.ignore_missing, target, plan);
            }
            (queries, plan_subscriptions(&source.schema, target, choice, plan))
        });
        Ok(Self { step, ignore_missing: args.ignore_missing, source, state, compared, containers, services })
    }

    /// `is_complete` says whether the plan is.
    pub(super) fn run(mut self, target: &AdminClient, work: &WorkDir, mut is_complete: bool) -> Result<bool> {
        let verdict = self.compared.as_ref().map(|_| self.compare(target, work, Mode::Superset, is_complete));
        match verdict.transpose()? {
            Some(Verdict::Different) => {
                return Err(
                    "nothing was changed; add missing values by leaving out -finish and -verify, or, \
                            if the import skipped them or clients have changed them, finish with \
                            -ignore-missing and without -verify"
                        .into(),
                );
            }
            Some(Verdict::Inconclusive) => {
                return Err("nothing was changed, because some values were not compared".into());
            }
            Some(Verdict::Verified) | None => {}
        }
        if self.compared.is_some()
            && !self.ignore_missing
            && self.services.as_ref().is_some_and(|(queries, _)| queries.keeps_partial_result(target))
        {
            return Err("nothing was changed, because a window of a continuous query ended during the \
                        comparison; run the same command again"
                .into());
        }
        let name = work.path().file_name().unwrap_or_default().display();
        let mut skipped =
            SkippedFile::new(work.path().with_file_name(format!("{name}-left-out.txt")), work.owner);
        self.state.attach(work, target.metadata()?.cluster_id)?;
        released::save_skipped(work, &mut skipped)?;
        work.clean()?;
        let mut metadata = self.create_containers(target)?;
        let mut totals = Totals::default();
        if let Step::Import { pass, verify } = self.step {
            totals = self.import(pass, target, work, skipped)?;
            is_complete &= totals.is_complete()
                && (!verify || self.compare(target, work, Mode::Exact, is_complete)? == Verdict::Verified);
        }
        is_complete &= metadata.failures.is_empty();
        let is_last = self.services.is_some();
        metadata.merge(self.finish(target, &totals, is_complete)?);
        is_complete &= metadata.print();
        if let Step::Import { pass, .. } = self.step {
            if is_complete {
                self.state.end_import(&self.source)?;
            }
            totals.print_result("import", &self.source, pass, is_complete);
        }
        let dir = work.path().display();
        match (self.step, is_complete) {
            (Step::Finish { .. }, true) => {
                let paused = retention::paused(&self.source, &self.state.progress, &target.metadata()?);
                match paused.is_empty() {
                    true => outln!("migration finished; {dir} is needed only for further imports"),
                    false => outln!(
                        "retention of {} stays paused for the pending windows; enable continuous queries, \
                         and run -finish again with the work directory {dir}",
                        paused.join(", ")
                    ),
                }
            }
            (Step::Finish { .. }, false) => {
                outln!("retention may still be paused; fix what is MISSING, and run -finish again")
            }
            _ if is_last || target.connection.target().unix.is_some() => {}
            _ => {
                outln!("continuous queries and subscriptions wait for -finish, with the work directory {dir}")
            }
        }
        metadata.print_kept_defaults();
        Ok(is_complete)
    }

    fn compare(
        &self,
        target: &AdminClient,
        work: &WorkDir,
        mode: Mode,
        is_complete: bool,
    ) -> Result<Verdict> {
        // The comparison skips that database, and extends to the times between groups only if it gets all.
        let groups = self.source.importable_groups().filter(|group| {
            group.database == MONITOR_DATABASE
                || self.compared.as_ref().is_none_or(|it| it.contains(&group.id))
        });
        verify::files(&self.source, &Vec::from_iter(groups), target, work.path(), mode, is_complete)
    }

    fn create_containers(&mut self, target: &AdminClient) -> Result<Outcome> {
        let (outcome, meta) = (self.containers.create(target)?, target.metadata()?);
        let (schema, progress) = (&self.source.schema, &mut self.state.progress);
        retention::record_paused(&self.source, progress, &meta, target.now_ns());
        let earlier = std::mem::replace(&mut progress.names, PinnedNames::new(schema, &meta));
        progress.names.merge(earlier);
        let users = schema.users.iter().filter_map(|user| Some(meta.user(&user.name)?.name.clone()));
        progress.users = Vec::from_iter(BTreeSet::from_iter(users.chain(progress.users.drain(..))));
        if let Step::Finish { .. } = self.step {
            progress.finished.extend(finish::policy_ids(Some(schema), &meta));
        }
        for (database, query) in schema.queries() {
            let id = meta.database(&database.name).map(|it| it.id.0);
            let new = id.filter(|id| progress.started.iter().all(|it| it.0 != *id));
            progress.started.extend(new.zip(query.run.as_ref().map(|run| run.last_run)));
        }
        self.state.save_progress().map(|()| outcome)
    }

    fn import(
        &mut self,
        pass: Pass,
        target: &AdminClient,
        work: &WorkDir,
        skipped: SkippedFile,
    ) -> Result<Totals> {
        let (source, state, ignore_missing) = (&self.source, &mut self.state, self.ignore_missing);
        let temp = TempDir::new_in(work.path())?;
        let (scratch, replace) = (temp.path(), pass == Pass::Replace);
        let totals =
            Importer { source, target, scratch, state, skipped, replace, ignore_missing }.import_values();
        if pass == Pass::Again && !totals.as_ref().is_ok_and(Totals::is_complete) {
            outln!("note: when you run the command again to resume, leave out -reimport");
        }
        if totals.as_ref().is_ok_and(Totals::is_complete) {
            let meta = target.metadata()?;
            self.state.progress.imported.extend(evidence(source, &meta));
            self.state.save_progress()?;
        }
        totals
    }

    /// Starts the continuous queries, subscriptions and retention, if this is the last step.
    fn finish(&mut self, target: &AdminClient, totals: &Totals, is_complete: bool) -> Result<Outcome> {
        let Some((queries, subscriptions)) = self.services.take() else { return Ok(Outcome::default()) };
        self.state.progress.names.check_names_in(&self.source.schema, &target.metadata()?)?;
        let mut outcome = queries.create(target, &totals.missing_groups)?;
        outcome.merge(subscriptions.create(target)?);
        if is_complete && outcome.failures.is_empty() {
            outcome.merge(retention::resume(&self.source, &mut self.state.progress, target)?);
        }
        self.state.save_progress().map(|()| outcome)
    }
}

/// Returns the IDs of all groups. Missing files are a conflict.
fn plan_full_comparison(source: &Source, plan: &mut Plan) -> BTreeSet<u64> {
    progress::plan_gaps(source, Line::Conflict, plan);
    source.groups.iter().map(|group| group.id).collect()
}

fn plan_import(
    source: &Source,
    pass: Pass,
    target: &Target,
    state: &mut State,
    plan: &mut Plan,
) -> Result<()> {
    let meta = &target.meta;
    let running = source.schema.queries().find_map(|(database, query)| {
        meta.database(&database.name)?.continuous_queries.iter().find(|it| it.name == query.name)
    });
    let note = |name| format!("continuous query {name} already runs, and does not recompute imported points");
    plan.extend(Line::Note, running.map(|query| note(&query.name)));
    if pass == Pass::Replace {
        let has_query = running.is_some() && target.client().is_some();
        plan.extend(Line::Conflict, finish::refuse_replace(Some(&source.schema), has_query, state, meta));
    }
    state.begin_import(source, pass == Pass::Resume)?;
    let outdated = evidence(source, meta);
    state.progress.imported.retain(|group| !outdated.contains(group));
    state.progress.may_have_imported = false;
    progress::plan_points(source, pass, meta, target.client(), state, plan)
}

/// Returns the evidence that a complete import of `source` leaves. An empty archive proves nothing, unless
/// `-ignore-missing` has accepted it.
fn evidence(source: &Source, meta: &ClusterMeta) -> BTreeSet<(u64, u64, u64)> {
    let groups = source.groups.iter().filter(|group| {
        group.is_partial()
            || !group.is_empty() && !group.shards.iter().any(ShardFiles::has_only_empty_archives)
    });
    groups.filter_map(|group| finish::evidence(group, meta)).collect()
}
