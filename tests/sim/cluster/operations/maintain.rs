//! The operations that keep the members: replication factors, zones, restarts and repair.

use std::ops::RangeInclusive;
use std::rc::Rc;

use tidemark::cluster::repair_command::{Selection, repair_page};
use tidemark_meta::repair_report::RepairReport;

use crate::cluster::checks::Verdict;
use crate::cluster::faults::Fault;
use crate::cluster::run::Run;
use crate::cluster::scenario::choose;
use crate::oracle::Random;

const DOWNTIME_MAX_MS: u64 = 1_500;

impl Run {
    pub(super) async fn change_replication(
        self: &Rc<Self>,
        factors: RangeInclusive<usize>,
        random: &mut Random,
    ) -> Verdict {
        let factor = choose(&Vec::from_iter(factors), random);
        let text = format!("ALTER RETENTION POLICY autogen ON db REPLICATION {factor}");
        self.limit_replicas(factor);
        self.with_faults(random, async |run, random| {
            run.retry(async || run.execute_statement(&run.connect_operator(random)?, &text).await).await
        })
        .await
    }

    /// Restarts two nodes in the same zone.
    pub(super) async fn change_zones(&self, random: &mut Random) -> Verdict {
        let (mut nodes, zone) = (Vec::from_iter(self.data_nodes()), random.below(2) as usize);
        for _ in 0..2 {
            let node = nodes.remove(random.below(nodes.len() as u64) as usize);
            self.world.set_zone(node, Some(zone));
            self.with_nodes(&[node], self.stop_and_start(node, random)).await?;
        }
        Ok(())
    }

    /// Restarts two nodes, each as soon as `can-stop` allows it.
    pub(super) async fn restart_nodes(&self, random: &mut Random) -> Verdict {
        for _ in 0..2 {
            let node = self.choose_data_node(random);
            let steps = async {
                let asked_ns = self.retry(async || self.ask_to_stop(node, random).await).await?;
                self.check_stop(node, asked_ns)?;
                self.stop_and_start(node, random).await
            };
            self.with_nodes(&[node], steps).await?;
        }
        Ok(())
    }

    /// Returns when the command started, if it allows the stop.
    async fn ask_to_stop(&self, node: usize, random: &mut Random) -> Result<u64, String> {
        let (id, start_ns) = (self.id_of(node)?, self.now_ns());
        let check = self.command(random, async |it| it.can_stop(id).await).await?;
        check.can_stop.then_some(start_ns).ok_or_else(|| check.reasons.join("; "))
    }

    /// Checks that the voter majority and each shard of `node` remain without it and the nodes that are down.
    fn check_stop(&self, node: usize, asked_ns: u64) -> Verdict {
        let (audit, timeline) = (self.audit.borrow(), self.timeline.borrow());
        // An outage that began at the same instant may have begun after the node's response.
        let window = asked_ns - 1..=self.now_ns();
        let remains = |other: usize| other != node && timeline.down_since(other, &window).is_none();
        for (_, shard) in
            audit.meta.live_shards().filter(|(_, it)| audit.owners_changed_ns[&it.id] < asked_ns)
        {
            if audit.serving(shard).any(|owner| owner == node) && !audit.serving(shard).any(remains) {
                return Err(format!("node {} may stop, but has the last replica of {shard:?}", node + 1));
            }
        }
        let can_vote = |id| audit.indexes.get(&id).is_some_and(|voter| remains(*voter));
        let mut running = self.nodes().filter_map(|other| self.world.running(other));
        let has_majority = running.any(|it| it.node.raft_status().has_majority(can_vote));
        has_majority
            .then_some(())
            .ok_or_else(|| format!("node {} may stop, but its vote is needed", node + 1))
    }

    async fn stop_and_start(&self, node: usize, random: &mut Random) -> Verdict {
        let steps = async {
            self.kill(node, false);
            self.sleep_ms(random.below(DOWNTIME_MAX_MS)).await;
            self.restart(node, random.next()).await
        };
        self.as_fault(Fault::Kill, &[node], steps).await
    }

    /// Repeats the command until it has verified all shards. It starts late, so that it finds some damage.
    pub(super) async fn repair(&self, random: &mut Random) -> Verdict {
        self.sleep_ms(random.below(self.scenario.intensity.round_start_ms)).await;
        let finished = self.retry(async || {
            self.audit_disks();
            let (start_ns, mut report) = (self.now_ns(), self.repair_page(None, random).await?);
            while let Some(cursor) = report.next.clone() {
                report.append(self.repair_page(Some(&cursor), random).await?);
            }
            // A reported loss fails the command until it is acknowledged. G8 checks that it has a cause.
            let lost = report.unverified.extract_if(.., |it| it.reason.starts_with("rows may be lost"));
            let lost = Vec::from_iter(lost.map(|shard| shard.id));
            report.is_success().then_some((start_ns, lost)).ok_or_else(|| format!("{report:?}"))
        });
        let (start_ns, lost) = finished.await?;
        self.check_repair(start_ns, &lost)
    }

    async fn repair_page(&self, cursor: Option<&str>, random: &mut Random) -> Result<RepairReport, String> {
        let running = self.connect_operator(random)?.running;
        let page = repair_page(running.node.cores(), running.node.rpc_client(), Selection::default(), cursor);
        self.world.send_request(&running, async { page.await.map_err(|error| error.to_string()) }).await
    }

    /// Checks that each replica is readable, and has the writes that any owner had before the command.
    fn check_repair(&self, start_ns: u64, lost_shards: &[u64]) -> Verdict {
        self.audit_disks();
        let (audit, history) = (self.audit.borrow(), self.history.borrow());
        for (written, shard) in history.durable(&audit.meta) {
            let had_it = |owner| audit.held_since_ns(owner, written).is_some_and(|ns| ns <= start_ns);
            let lacks_it = |owner: &usize| {
                let contents = &audit.disks[*owner].contents;
                !audit.was_damaged_since(*owner, start_ns)
                    && (contents.unreadable.contains(&shard.id)
                        || !history.may_contain(&contents.values, written))
            };
            if audit.owners_changed_ns[&shard.id] < start_ns
                && !lost_shards.contains(&shard.id.0)
                && written.write.acknowledged_by(start_ns)
                && audit.serving(shard).any(had_it)
                && let Some(owner) = audit.serving(shard).find(lacks_it)
            {
                return Err(format!("all shards were verified, but node {} lacks {written}", owner + 1));
            }
        }
        Ok(())
    }
}
