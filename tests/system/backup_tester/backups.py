"""The steps that back up a cluster, prune the repository or damage it."""

import re
import shutil
from collections.abc import Callable
from random import Random

from . import observe, predict
from .changes import Journal, NotApplicable, Site, pick
from .model import DAY, HOUR, START, Point, Scope, Snapshot, Violation
from .repository import Repository
from .tools import Tools, random_interruption, scope_flags

# Some of these ranges cover others, which matters to prune. No bound is on the edge of a shard group.
EARLY, LATE = START + 3 * DAY + HOUR, START + 8 * DAY + HOUR
BACKUP_RANGES = ((EARLY, None), (LATE, None), (None, LATE), (EARLY, LATE))


class Backups:
    def __init__(
        self, site: Site, repository: Repository, tools: Tools, random: Random, journal: Journal
    ) -> None:
        self._site = site
        self._repository = repository
        self._tools = tools
        self._random = random
        self._journal = journal

    def steps(self) -> dict[Callable[[], None], float]:
        """Returns the steps with their weights."""
        return {
            self.backup: 12,
            self.scoped_backup: 6,
            self.prune: 8,
            self.corrupt_repository_file: 3,
            self.lose_repository: 1.5,
        }

    def backup(self) -> None:
        self.back_up(Scope())

    def scoped_backup(self) -> None:
        entry = pick(self._random, self._site.state.entries("policy"))
        scope = self._random.choice([Scope(), Scope(entry.database), Scope(entry.database, entry.name)])
        if scope == Scope() or self._random.random() < 0.3:
            scope = self.with_time_range(scope)
        self.back_up(scope)

    def with_time_range(self, scope: Scope) -> Scope:
        start, end = self._random.choice(BACKUP_RANGES)
        return scope._replace(start=start, end=end)

    def back_up(self, scope: Scope, *flags: str, at_risk: dict[int, set[Point]] | None = None) -> Snapshot:
        """`at_risk` has the shards that may be reported as missing, with the points that they may lack."""
        site, snapshots, node = self._site, self._repository.snapshots, self._site.any_node()
        groups, drops = observe.read_groups(node), site.drops.copy()
        state = predict.backup(site.state, groups, scope)
        if scope != Scope() and not state.points:
            raise NotApplicable
        interruption = random_interruption(self._random, site.kill_servers) if at_risk is None else None
        arguments = ["-host", node.address, *scope_flags(scope), *flags]
        result = self._tools.run_to_completion("backup", arguments, interruption)
        if not (saved := re.search(r"^snapshot (\w{8}) (saved|is incomplete)", result.stdout, re.MULTILINE)):
            raise Violation(f"the backup saved no snapshot:\n{result.stdout}{result.stderr}")
        shortfalls = {}
        for line in result.lines("MISSING"):
            shard = re.search(r"\bshard (\d+)", line)
            if not (shard and at_risk and int(shard[1]) in at_risk):
                raise Violation(f"nothing explains `MISSING: {line}`")
            shortfalls[int(shard[1])] = at_risk[int(shard[1])]

        rows = self._tools.list_snapshots()
        cluster: str = rows[-1]["cluster"]
        if cluster != site.id and (site.id or any(it.cluster == cluster for it in snapshots)):
            raise Violation(f"the snapshot is listed for cluster {cluster}, which is not {node.name}'s")
        site.id = cluster
        self._repository.sites[cluster] = site
        # An interrupted run may have saved a snapshot too. If it is complete, it has the same state.
        for row in rows[len(snapshots) : -1] if result.was_interrupted else []:
            if row["complete"]:
                snapshots.append(Snapshot(row["id"], cluster, scope, state, groups, drops, {}))
            else:
                self._tools.run("backup prune", ["-snapshot", row["id"]]).expect(0)
                rows.remove(row)
        snapshot = Snapshot(saved[1], cluster, scope, state, groups, drops, shortfalls)
        snapshots.append(snapshot)
        self._repository.check_list(rows)

        if reused := self._repository.corrupt_files([snapshot]):
            raise Violation(f"the new snapshot has the corrupt files {reused}")
        corrupt = self._check_reported(result.lines("CORRUPT"))
        result.expect(1 if shortfalls or corrupt else 0)
        outcome = "incomplete" if shortfalls else "corrupt file in the repository" if corrupt else "complete"
        self._journal.counts[f"backup outcome: {outcome}"] += 1
        self._journal.counts["backups that replaced a corrupt file"] += "downloaded it again" in result.stdout
        return snapshot

    def prune(self) -> None:
        if len(self._repository.snapshots) < 2:
            raise NotApplicable
        if self._random.random() < 0.25:
            removed = self._random.choice(self._repository.snapshots)
            self._prune(
                ["-snapshot", removed.id], [it for it in self._repository.snapshots if it is not removed], []
            )
        else:
            self.keep_last(self._random.randint(1, 2))

    def keep_last(self, count: int) -> None:
        repository, snapshots = self._repository, self._repository.snapshots
        kept, optional = predict.keep_last(snapshots, count), []
        if any(site.has_had_damage for site in repository.sites.values()):
            is_at_stake = any(ids.isdisjoint(it.id for it in kept) for ids in repository.holders())
            self._journal.counts["prunes whose rules select a last copy of lost points"] += is_at_stake
            # A backup may suspect more losses than there were, so the marks say what else stays.
            marked = [row["id"] for row in self._tools.list_snapshots() if row["before_loss"]]
            kept = [it for it in snapshots if it in kept or it.id in marked]
            # A marked snapshot with a corrupt file does not replace the older ones.
            for snapshot in snapshots:
                if snapshot.id in marked and repository.corrupt_files([snapshot]):
                    optional += repository.older(snapshot)
        self._prune(["-keep-last", str(count)], kept, optional)

    def corrupt_repository_file(self) -> None:
        snapshots = self._repository.snapshots
        # The files of the newest snapshot are the most likely to be read, and to have an older substitute.
        snapshot = pick(self._random, snapshots + snapshots[-1:] * len(snapshots))
        files = self._repository.files(snapshot).keys() - self._repository.corrupt_files([snapshot])
        own = files.difference(*(self._repository.files(it) for it in snapshots if it is not snapshot))
        key = pick(self._random, sorted(self._random.choice([files, own or files])))
        self._journal.actions.append(f"flip a bit of {key}")
        self._repository.corrupt(key, self._random)

    def lose_repository(self) -> None:
        """Takes away the repository and its parent. They return, or a backup starts a new repository."""
        if not self._repository.snapshots:
            raise NotApplicable
        parent = self._repository.path.parent
        self._journal.actions.append(f"move {parent.name} away")
        moved = parent.rename(parent.with_name("unmounted"))
        host = ["-host", self._site.any_node().address]
        self._tools.run(
            *self._random.choice([("restore", host), ("backup prune", ["-keep-last", "1"])])
        ).expect(1)
        if parent.exists():
            raise Violation(f"a refused command has created {parent}")
        if self._random.random() < 0.4:
            shutil.rmtree(moved)
            self._repository.reset()
            self.back_up(Scope())
            self._journal.counts["vanished repositories that a backup replaced"] += 1
        else:
            self._journal.actions.append(f"move {parent.name} back")
            moved.rename(parent)

    def verify(self) -> None:
        result = self._tools.run("backup verify", [])
        corrupt = self._check_reported(result.lines("CORRUPT"))
        result.expect(1 if corrupt or not self._repository.snapshots[-1].is_complete() else 0)

    def _check_reported(self, lines: list[str]) -> set[str]:
        """Checks that the `CORRUPT:` lines name exactly the corrupt files, and returns their keys."""
        corrupt = self._repository.corrupt_files(self._repository.snapshots)
        if {key for line in lines for key in re.findall(r"files/\S+\.tsm", line)} != corrupt:
            raise Violation(f"expected reports of the corrupt files {corrupt}, found {lines}")
        return corrupt

    def _prune(self, flags: list[str], kept: list[Snapshot], optional: list[Snapshot]) -> None:
        """`kept` must stay, and `optional` may."""
        repository, snapshots = self._repository, self._repository.snapshots
        if self._random.random() < 0.1:
            flags, kept = [*flags, "-dry-run"], snapshots
        elif "-snapshot" in flags:
            repository.give_up(next(it for it in snapshots if it.id == flags[1]))
        holders = repository.holders()
        result = self._tools.run("backup prune", flags, random_interruption(self._random, None))
        if result.was_interrupted:
            listed = [row["id"] for row in self._tools.list_snapshots()]
            if lost := [snapshot.id for snapshot in kept if snapshot.id not in listed]:
                raise Violation(f"an interrupted prune removed {lost}")
            if "-snapshot" in flags and flags[1] not in listed:
                # The snapshot can no longer be named, so a rule that keeps all others finishes the work.
                flags = ["-keep-last", str(len(snapshots))]
            result = self._tools.run("backup prune", flags)
        result.expect(0)
        rows = self._tools.list_snapshots()
        listed = [row["id"] for row in rows]
        if gone := [point for ids, point in holders.items() if ids.isdisjoint(listed)]:
            raise Violation(f"prune removed the last copy of lost points, such as {gone[0]}")
        kept = [it for it in snapshots if it in kept or (it in optional and it.id in listed)]
        self._journal.counts["snapshots pruned"] += len(snapshots) - len(kept)
        repository.snapshots = kept
        repository.check_list(rows)
