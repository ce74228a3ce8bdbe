//! Decides whether an empty node bootstraps a cluster for the nodes in its `join` list. Does no I/O.
//!
//! Invariants:
//! - Every address must report that it is empty and has the same list. Silence is never evidence.
//! - Each address must reach a process of its own. An alias looks the same as an outdated DNS record that
//!   hides a member. A list of one address never bootstraps, because no peer would remember the cluster.
//! - Only the meta node with the lowest address bootstraps. Restarts do not change which node that is. It
//!   recognizes itself by its incarnation, so the list may use any name for it.
//! - The same processes must be empty in consecutive surveys. A process never leaves a cluster, so all of
//!   them were empty at the same moment. One survey could miss a node that joins through a peer just before
//!   that peer is wiped.

use std::collections::BTreeSet;

use crate::cluster::RpcError;
use crate::cluster::meta::discovery::{CLAIM_INTERVAL_MAX, Report};

use tidemark_runtime::PlainError;

/// The response of each address in `join`, sorted by address.
pub(super) struct Survey(pub Vec<(String, Result<Report, RpcError>)>);

impl Survey {
    pub(super) fn reports(&self) -> impl Iterator<Item = (&String, &Report)> {
        self.0.iter().filter_map(|(address, response)| Some((address, response.as_ref().ok()?)))
    }

    /// Returns the incarnations that responded.
    pub(super) fn processes(&self) -> BTreeSet<u64> {
        self.reports().map(|(_, report)| report.incarnation).collect()
    }

    /// Returns the addresses that may admit a node, including those of releases without discovery.
    pub(super) fn members(&self) -> Vec<String> {
        let members = self.0.iter().filter(|(_, response)| {
            matches!(
                response,
                Ok(Report { is_member: true, is_claimed: false, .. }) | Err(RpcError::Unsupported)
            )
        });
        members.map(|(address, _)| address.clone()).collect()
    }

    /// Returns why no member can be trusted, if the list leads to two clusters. A claimed server is known to
    /// be the wrong one.
    pub(super) fn rival_clusters(&self) -> Option<String> {
        let mut members = self.reports().filter(|(_, report)| report.cluster != 0 && !report.is_claimed);
        let (first, known) = members.next()?;
        let (second, _) = members.find(|(_, report)| report.cluster != known.cluster)?;
        Some(format!("{first} and {second} belong to different clusters; stop one, or remove it from join"))
    }

    /// Returns why a response rules out a new cluster, if it does.
    fn objection(&self, address: &str, response: &Result<Report, RpcError>) -> Option<String> {
        let report = match response {
            Ok(report) => report,
            Err(error) => return Some(format!("{address} does not respond ({error})")),
        };
        let Some(empty) = &report.empty else {
            return Some(format!("{address} belongs to a cluster, or is joining one"));
        };
        if report.is_claimed {
            return Some(format!("{address} is empty, but a running cluster still has a node there"));
        }
        if !empty.join.iter().eq(self.0.iter().map(|(address, _)| address)) {
            return Some(format!("{address} has a different join list ({})", empty.join.join(",")));
        }
        let (first, _) = self.reports().find(|(_, other)| other.incarnation == report.incarnation)?;
        (first != address).then(|| format!("{first} and {address} are the same node; list each node once"))
    }

    /// Checks that this survey selects the process `local` to bootstrap.
    fn check(&self, local: u64) -> Result<(), PlainError> {
        let objections = self.0.iter().filter_map(|(address, response)| self.objection(address, response));
        let objections: Vec<String> = objections.collect();
        if !objections.is_empty() {
            return Err(objections.join("; ").into());
        }
        if self.0.len() < 2 {
            return Err("the only node in join is empty; list all nodes, or start one without join".into());
        }
        match self.reports().find(|(_, report)| report.empty.as_ref().is_some_and(|empty| empty.is_meta)) {
            None => Err("no node in join has meta.enabled set".into()),
            Some((_, report)) if report.incarnation == local => Ok(()),
            Some((address, _)) => {
                Err(format!("all nodes are empty, and {address} is due to bootstrap").into())
            }
        }
    }
}

/// The evidence that a process has collected from consecutive surveys.
#[derive(Default)]
pub(super) struct Formation {
    /// The processes of the surveys that selected this one, and the time of the first such survey.
    selected: Option<(BTreeSet<u64>, u64)>,
}

impl Formation {
    /// Succeeds if the process `local` must bootstrap now. Otherwise returns what it is waiting for.
    pub(super) fn advance(&mut self, survey: &Survey, local: u64, now_ns: u64) -> Result<(), PlainError> {
        let processes = survey.processes();
        let previous = self.selected.take().filter(|(previous, _)| *previous == processes);
        survey.check(local)?;
        let since_ns = previous.map_or(now_ns, |(_, since_ns)| since_ns);
        self.selected = Some((processes, since_ns));
        // Members that are not in the list get the time to claim an address.
        if now_ns - since_ns < CLAIM_INTERVAL_MAX.as_nanos() as u64 {
            return Err("all nodes are empty, and this node is due to bootstrap".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::meta::discovery::EmptyNode;

    fn empty(incarnation: u64, join: &str, is_meta: bool) -> Report {
        let empty = Some(EmptyNode { join: join.split(',').map(str::to_owned).collect(), is_meta });
        Report { incarnation, cluster: 0, is_member: false, is_claimed: false, empty }
    }

    fn survey(reports: &[Report]) -> Survey {
        Survey(["a", "b"].map(str::to_owned).into_iter().zip(reports.iter().cloned().map(Ok)).collect())
    }

    #[test]
    fn only_a_unanimous_list_selects_a_node() {
        let check = |reports: &[Report], expected: &str| {
            let outcome = survey(reports).check(1).err().map_or("selected".to_owned(), String::from);
            assert!(outcome.contains(expected), "{outcome}");
        };
        let (meta, data) = (|id| empty(id, "a,b", true), |id| empty(id, "a,b", false));
        check(&[meta(1), meta(2)], "selected");
        check(&[data(2), meta(1)], "selected");
        check(&[meta(2), meta(1)], "a is due to bootstrap");
        check(&[meta(2), meta(3)], "a is due to bootstrap");
        check(&[data(1), data(2)], "no node in join has meta.enabled");
        check(&[meta(1), meta(1)], "a and b are the same node");
        check(&[empty(1, "a", true)], "the only node in join is empty");
        check(&[meta(1), empty(2, "b,c", true)], "b has a different join list (b,c)");
        check(&[meta(1), Report { empty: None, ..meta(2) }], "b belongs to a cluster");
        check(&[meta(1), Report { is_claimed: true, ..meta(2) }], "still has a node there");
    }

    #[test]
    fn list_with_two_clusters_is_not_joined() {
        let member = |cluster, is_claimed| Report {
            incarnation: 1,
            cluster,
            is_member: true,
            is_claimed,
            empty: None,
        };
        assert!(survey(&[member(7, false), member(8, false)]).rival_clusters().is_some());
        assert_eq!(survey(&[member(7, false), member(7, false)]).rival_clusters(), None);
        let claimed = survey(&[member(7, true), member(8, false)]);
        assert_eq!((claimed.rival_clusters(), claimed.members()), (None, vec!["b".to_owned()]));
    }

    #[test]
    fn restart_of_a_peer_discards_the_evidence() {
        let mut formation = Formation::default();
        for (seconds, peer, bootstraps) in [(0, 2, false), (10, 3, false), (11, 3, false), (20, 3, true)] {
            let survey = survey(&[empty(1, "a,b", true), empty(peer, "a,b", true)]);
            assert_eq!(formation.advance(&survey, 1, seconds * 1_000_000_000).is_ok(), bootstraps);
        }
    }
}
