"""The steps that run backup, prune and restore, and the model of the repository."""

from collections.abc import Callable
from random import Random

from . import observe, predict
from .changes import TIMES, Journal, NotApplicable, Source, pick
from .cluster import Row
from .model import DAY, HOUR, START, Scope, Snapshot, Violation
from .tools import Exit, Interruption, Tools, scope_flags

# The share of the tools' runs that are interrupted.
INTERRUPTED = 0.35
# Some of these ranges cover others, which matters to prune. No bound is on the edge of a shard group.
EARLY, LATE = START + 3 * DAY + HOUR, START + 8 * DAY + HOUR
BACKUP_RANGES = ((EARLY, None), (LATE, None), (None, LATE), (EARLY, LATE))


class Backups:
    def __init__(self, source: Source, tools: Tools, random: Random, journal: Journal) -> None:
        # Oldest first.
        self.snapshots: list[Snapshot] = []
        self._source = source
        self._tools = tools
        self._random = random
        self._journal = journal

    def steps(self) -> dict[Callable[[], None], float]:
        """Returns the steps with their weights."""
        return {self.backup: 11, self.scoped_backup: 6, self.prune: 8, self.restore: 15}

    def backup(self) -> None:
        self._back_up(Scope())

    def scoped_backup(self) -> None:
        entry = pick(self._random, self._source.state.entries("policy"))
        scope = self._random.choice([Scope(), Scope(entry.database), Scope(entry.database, entry.name)])
        if scope == Scope() or self._random.random() < 0.3:
            start, end = self._random.choice(BACKUP_RANGES)
            scope = scope._replace(start=start, end=end)
        self._back_up(scope)

    def prune(self) -> None:
        if len(self.snapshots) < 2:
            raise NotApplicable
        if self._random.random() < 0.25:
            removed = self._random.choice(self.snapshots)
            flags, kept = ["-snapshot", removed.id], [s for s in self.snapshots if s is not removed]
        else:
            count = self._random.randint(1, 2)
            flags, kept = ["-keep-last", str(count)], predict.keep_last(self.snapshots, count)
        if self._random.random() < 0.1:
            flags, kept = [*flags, "-dry-run"], self.snapshots
        result = self._tools.run("backup prune", flags, self._interruption(may_kill_servers=False))
        if result.was_interrupted:
            listed = [row["id"] for row in self._tools.list_snapshots()]
            if lost := [snapshot.id for snapshot in kept if snapshot.id not in listed]:
                raise Violation(f"an interrupted prune removed {lost}")
            if "-snapshot" in flags and flags[1] not in listed:
                # The snapshot can no longer be named, so a rule that keeps all others finishes the work.
                flags = ["-keep-last", str(len(self.snapshots))]
            result = self._tools.run("backup prune", flags)
        result.expect(0)
        self._journal.counts["snapshots pruned"] += len(self.snapshots) - len(kept)
        self.snapshots = kept
        self._check_list(self._tools.list_snapshots())

    def restore(self) -> None:
        """Restores into the live source cluster."""
        snapshot = pick(self._random, self.snapshots)
        request = self._restore_request(snapshot)
        flags = ["-host", self._source.any_node().address, *scope_flags(request)]
        newest = predict.newest(self.snapshots, request)
        # It is rare that the data is not simply that of the last snapshot, so those cases are always tested.
        if newest and (newest is not self.snapshots[-1] or self._random.random() < 0.6):
            snapshot = newest
            self._journal.counts[f"restores without -snapshot, from {self._describe(newest)}"] += 1
        else:
            flags += ["-snapshot", snapshot.id]
        replaces, skips_expired = self._random.random() < 0.5, self._random.random() < 0.3
        flags += ["-replace"] * replaces + ["-skip-expired"] * skips_expired
        before = self._source.state
        expected = predict.restore(before, snapshot, request, replaces=replaces, skips_expired=skips_expired)

        result = self._run_to_completion("restore", flags)
        # A restore that skips every point still restores the metadata.
        has_skipped_all = expected.may_fail and "MISSING: all points" in result.stdout
        has_failed = expected.must_fail or (expected.may_fail and result.status != 0 and not has_skipped_all)
        result.expect(1 if has_failed or has_skipped_all else 0)
        if self._random.random() < 0.25:
            self._journal.counts["kills of servers right after restore"] += 1
            self._source.kill_servers()
        for index, node in enumerate(self._source.cluster.nodes):
            found = observe.read_state(node)
            if index == 0 and not has_failed:
                self._source.state = expected.resolve(found)
            self._source.state.check(found, node.name)
        self._journal.counts["restores refused because of retention"] += expected.must_fail
        self._journal.counts["restores that changed points"] += self._source.state.points != before.points

    def _back_up(self, scope: Scope) -> None:
        node = self._source.any_node()
        groups, drops = observe.read_groups(node), self._source.drops.copy()
        state = predict.backup(self._source.state, groups, scope)
        if scope != Scope() and not state.points:
            raise NotApplicable
        result = self._run_to_completion("backup", ["-host", node.address, *scope_flags(scope)]).expect(0)
        rows = self._tools.list_snapshots()
        # An interrupted run may have saved a snapshot too. If it is complete, it has the same state.
        for row in rows[len(self.snapshots) : -1] if result.was_interrupted else []:
            if row["complete"]:
                self.snapshots.append(Snapshot(row["id"], scope, state, groups, drops))
            else:
                self._tools.run("backup prune", ["-snapshot", row["id"]]).expect(0)
                rows.remove(row)
        new_id = result.stdout.splitlines()[-1].split()[1][:8]
        self.snapshots.append(Snapshot(new_id, scope, state, groups, drops))
        self._check_list(rows)

    def _run_to_completion(self, command: str, flags: list[str]) -> Exit:
        """Sometimes interrupts the command, and then runs it again unless it has reported success."""
        result = self._tools.run(command, flags, self._interruption(may_kill_servers=True))
        if result.was_interrupted and result.status != 0:
            return self._tools.run(command, flags)._replace(was_interrupted=True)
        return result

    def _interruption(self, may_kill_servers: bool) -> Interruption | None:
        if self._random.random() >= INTERRUPTED:
            return None
        kills_servers = may_kill_servers and self._random.random() < 0.25
        return Interruption(self._random.random(), self._source.kill_servers if kills_servers else None)

    def _restore_request(self, snapshot: Snapshot) -> Scope:
        """Returns a request for all of a snapshot, or for a part that has at least one point."""
        if not snapshot.state.points or self._random.random() < 0.3:
            return Scope()
        point = self._random.choice(sorted(snapshot.state.points))
        starts, ends = [t for t in TIMES if t <= point.time], [t for t in TIMES if t > point.time]
        return Scope(
            point.database,
            self._random.choice([None, point.policy]),
            self._random.choice([None, None, point.measurement]),
            self._random.choice([None, None, self._random.choice(starts)]),
            self._random.choice([None, None, self._random.choice(ends or [point.time + 1])]),
        )

    def _describe(self, snapshot: Snapshot) -> str:
        if snapshot is self.snapshots[-1]:
            return "the last snapshot"
        return "an older snapshot" if snapshot in self.snapshots else "two snapshots"

    def _check_list(self, rows: list[Row]) -> None:
        expected = [(snapshot.id, snapshot.scope, True) for snapshot in self.snapshots]
        found = [(row["id"], listed_scope(row), row["complete"]) for row in rows]
        if found != expected:
            raise Violation(f"expected the snapshots (id, scope, complete)\n{expected}\nfound\n{found}")


def listed_scope(row: Row) -> Scope:
    start, end = (row[bound] and observe.parse_time(row[bound]) for bound in ("start", "end"))
    return Scope(row["database"], row["retention_policy"], None, start, end)
