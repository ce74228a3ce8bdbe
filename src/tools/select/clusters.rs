//! Chooses the cluster whose snapshots a command reads. It is the one that the command line names, or else
//! the target's if that has any snapshot in the repository, or else the only one with the requested data.

use std::collections::BTreeSet;
use std::path::Path;

use tidemark_cli::server::SnapshotChoice;

use super::snapshots::{Found, Request, Selector, has_files};
use crate::Result;
use crate::common::units::parse_time;
use crate::repository::snapshot::Snapshot;
use crate::repository::{Entry, Repository};

/// The snapshots that the command line allows.
pub(super) struct Index<'a> {
    repository: &'a Repository,
    /// Oldest first, each with its cluster unless it is unreadable.
    entries: Vec<(Entry, Option<u64>)>,
    /// Each cluster with the flag that chooses it, in the order of their newest snapshots, newest first.
    clusters: Vec<(u64, String)>,
    /// Whether a flag has chosen the cluster.
    is_chosen: bool,
    until: Option<i64>,
    temp_parent: &'a Path,
}

impl<'a> Index<'a> {
    pub(super) fn read(
        repository: &'a Repository,
        choice: &SnapshotChoice,
        temp_parent: &'a Path,
    ) -> Result<Self> {
        if choice.snapshot.is_some() && choice.time.is_some() {
            return Err("-snapshot and -time both choose a snapshot; give only one".into());
        }
        let until = choice.time.as_ref().map(|text| parse_time("time", text)).transpose()?;
        let listed = choice
            .snapshot
            .as_ref()
            .map_or_else(|| repository.entries(), |id| Ok(vec![repository.find(id)?]))?;
        let (mut entries, mut clusters, mut unreadable) = (Vec::new(), Vec::<(u64, String)>::new(), None);
        for entry in listed {
            let loaded = repository.load(&entry).map(|it| (it.meta.cluster_id, it.source));
            entries.push((entry, loaded.as_ref().ok().map(|it| it.0)));
            match loaded {
                Ok((id, source)) => {
                    clusters.retain(|it| it.0 != id);
                    clusters.insert(0, (id, format!("-cluster {id} ({source})")));
                }
                Err(problem) => unreadable = Some(problem.with_advice("choose another with -snapshot")),
            }
        }
        clusters.retain(|it| choice.cluster.is_none_or(|id| id == it.0));
        if clusters.is_empty() {
            let absent = || "no snapshot matches -cluster; see `tidemarkd backup list`".to_owned();
            return Err(unreadable.unwrap_or_else(absent).into());
        }
        let is_chosen = choice.cluster.is_some() || choice.snapshot.is_some();
        Ok(Self { repository, entries, clusters, is_chosen, until, temp_parent })
    }

    /// Returns a selector for one cluster. It includes the unreadable snapshots, which may be from any.
    pub(super) fn selector(&self, cluster: u64) -> Selector<'a> {
        let entries = self.entries.iter().filter(|(_, own)| own.is_none_or(|own| own == cluster));
        let entries = entries.map(|(entry, _)| entry.clone()).collect();
        Selector { repository: self.repository, entries, until: self.until, temp_parent: self.temp_parent }
    }

    /// Returns the request with its `-shard` resolved, and its snapshots.
    pub(super) fn select(
        &self,
        request: &Request,
        is_own: &dyn Fn(u64) -> bool,
    ) -> Result<(Request, Vec<Snapshot>)> {
        let search = |cluster: &(u64, String)| self.selector(cluster.0).search(request);
        // A recovered cluster has had several IDs.
        let (own, others): (Vec<_>, Vec<_>) =
            self.clusters.iter().partition(|it| self.is_chosen || is_own(it.0));
        let mut own_result = None;
        for cluster in own {
            match search(cluster)? {
                Found::Points(request, snapshots) => return Ok((request, snapshots)),
                found => own_result = own_result.or(Some(found)),
            }
        }
        let mut results = others.into_iter().map(|it| Ok((it, search(it)?))).collect::<Result<Vec<_>>>()?;
        let best = results.iter().map(|(_, found)| found.rank()).max();
        results.retain(|(_, found)| Some(found.rank()) == best);
        let refuse = |reason: &str| {
            let flags = Vec::from_iter(results.iter().map(|((_, flag), _)| flag.as_str()));
            Err(format!("{reason} {}; choose with {}", request.describe(), flags.join(" or ")).into())
        };
        let found = match own_result {
            Some(own) if Some(own.rank()) < best => {
                return refuse("only the snapshots of other clusters have");
            }
            Some(own) => own,
            None if results.len() > 1 && best > Some(0) => {
                return refuse("the snapshots of several clusters have");
            }
            None => results.swap_remove(0).1,
        };
        match found {
            Found::Points(request, snapshots) | Found::Metadata(request, snapshots) => {
                Ok((request, snapshots))
            }
            Found::Nothing(reason) => Err(reason.into()),
        }
    }

    /// Names the newest snapshot with requested points of each cluster but the `chosen` one.
    pub(super) fn note_other_clusters(&self, chosen: u64, request: &Request) -> Vec<String> {
        let note = |(id, flag): &(u64, String)| {
            let Ok(Found::Points(request, snapshots)) = self.selector(*id).search(request) else {
                return None;
            };
            snapshots.iter().find_map(|snapshot| {
                let groups = request.scope.groups(&snapshot.meta).filter(|it| has_files(snapshot, it.info));
                let names = groups.map(|it| format!("{}.{}", it.database.name, it.policy.name));
                let names = Vec::from_iter(BTreeSet::from_iter(names)).join(", ");
                (!names.is_empty()).then(|| {
                    format!(
                        "another cluster's {} has points of {names}; to read them, add \
                         -snapshot {} or {flag}",
                        snapshot.describe(),
                        snapshot.id
                    )
                })
            })
        };
        let hint = |flag| format!("to read another cluster's snapshots, add {flag}");
        let others = self.clusters.iter().filter(|it| it.0 != chosen);
        others.map(|it| note(it).unwrap_or_else(|| hint(&it.1))).collect()
    }
}
