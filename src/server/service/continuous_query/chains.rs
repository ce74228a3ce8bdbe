//! Runs the queries of a round, each after those whose results it reads.
//!
//! While a restored query waits for its input, the queries that lead to it recompute their late points at
//! once, so that a whole chain catches up without waiting for any schedule.

use tidemark_engine::data::NodeId;

use super::{Job, Service, cycles};

impl Service {
    /// Performs step 3 of a round.
    pub(super) async fn run_jobs(&mut self, members: &[NodeId], jobs: &[Job], now: i64) {
        let (order, writers) = cycles::run_order(&Vec::from_iter(jobs.iter().map(|job| &job.definition)));
        let mut feeds_catch_up = vec![false; jobs.len()];
        for &at in order.iter().rev() {
            if feeds_catch_up[at] || self.progress[&jobs[at].key].is_catching_up() {
                writers[at].iter().for_each(|writer| feeds_catch_up[*writer] = true);
            }
        }
        // For each query whose results are incomplete, the query that is the cause.
        let mut behind: Vec<Option<&Job>> = vec![None; jobs.len()];
        for at in order {
            let job = &jobs[at];
            let awaited = writers[at].iter().filter_map(|writer| behind[*writer]);
            let awaited = awaited.max_by_key(|writer| self.failures(writer));
            if self.prepare(job, awaited.is_some(), feeds_catch_up[at], now) {
                self.run_job(job, now).await;
                if feeds_catch_up[at] {
                    // Its results are late points for its readers, which must know them before they run.
                    if self.persist_progress().await && self.cores.is_leader().await {
                        self.late_reports.acknowledge();
                    }
                    self.exchange_watches(members, jobs).await;
                }
            }
            self.report_awaited(job, awaited);
            let progress = &self.progress[&job.key];
            let has_backlog = feeds_catch_up[at] && progress.pass.has_backlog();
            behind[at] = awaited.or((has_backlog || !progress.missed_ranges().is_empty()).then_some(job));
        }
    }

    /// Holds or releases the missed windows of a query. Returns whether it must run.
    fn prepare(&mut self, job: &Job, is_held: bool, feeds_catch_up: bool, now: i64) -> bool {
        let meta = self.cores.view().current();
        let is_redefined = self.is_redefined(job, &meta);
        let Some(progress) = self.progress.get_mut(&job.key) else { return false };
        if !is_redefined {
            progress.hold(is_held, &job.definition, &meta);
        }
        job.is_due
            || progress.pass.continues_at(now)
            || progress.next_attempt_in(self.cores.runtime().monotonic_ns()).is_some_and(|it| it.is_zero())
            || feeds_catch_up && progress.error.is_empty() && !progress.untried_ranges().is_empty()
    }

    fn failures(&self, job: &Job) -> u32 {
        self.progress[&job.key].catch_up.as_ref().map_or(0, |catch_up| catch_up.failures)
    }

    /// Makes a held query show the failures of the query that it waits for.
    fn report_awaited(&mut self, job: &Job, awaited: Option<&Job>) {
        let Some(awaited) = awaited.filter(|_| self.progress[&job.key].is_catching_up()) else { return };
        let failures = self.failures(awaited);
        let Some(progress) = self.progress.get_mut(&job.key) else { return };
        progress.catch_up.iter_mut().for_each(|catch_up| catch_up.failures = failures);
        if failures > 0 {
            let (name, database) = (&awaited.key.1, &awaited.database);
            progress.error =
                format!("it reads the results of continuous query {name} of {database}, which fails");
        }
    }
}
