"""Restores into a cluster, and compares the prediction, the dry run, the plan and the result."""

import re
from collections.abc import Callable
from random import Random

from . import observe, predict
from .backups import Backups
from .changes import TIMES, Journal, NotApplicable, Site, pick
from .cluster import Node
from .model import Point, Scope, Snapshot, State, Value, Violation
from .plan import Plan
from .predict import Options, Restored, Selection
from .repository import Repository
from .tools import Tools, random_interruption, scope_flags

# The share of the restores that follow a dry run. Those that may be interrupted always do.
PREVIEWED = 0.3


class Restores:
    def __init__(
        self, site: Site, repository: Repository, tools: Tools, random: Random, journal: Journal
    ) -> None:
        self.backups = Backups(site, repository, tools, random, journal)
        self._site = site
        self._repository = repository
        self._tools = tools
        self._random = random
        self._journal = journal

    def steps(self) -> dict[Callable[[], None], float]:
        """Returns the steps with their weights."""
        return {self.restore: 15, self.restore_after_incremental_backup: 1.5}

    def restore(self) -> None:
        """Restores a random part of any cluster's snapshots into the live cluster."""
        snapshot = pick(self._random, self._repository.snapshots)
        options = Options(
            self._request(snapshot),
            replaces=self._random.random() < 0.5,
            skips_expired=self._random.random() < 0.3,
        )
        self.run(self.choose(snapshot, options), may_kill=True)

    def restore_after_incremental_backup(self) -> None:
        """Restores a full snapshot together with a later one of a time range, which is rare by chance."""
        scope = self.backups.with_time_range(Scope())
        if not any(scope.contains(point) for point in self._site.state.points):
            raise NotApplicable
        self.backups.backup()
        self._site.write()
        snapshot = self.backups.back_up(scope)
        self._site.delete()
        self.run(self.choose(snapshot, Options(replaces=self._random.random() < 0.5, skips_expired=True)))

    def choose(self, snapshot: Snapshot, options: Options, *, must_read_it: bool = False) -> Options:
        """Adds flags that make the source predictable, and the flags that drills and live restores share."""
        options = options._replace(
            fills_gaps=self._random.random() < (0.6 if self._has_gaps(snapshot) else 0.1),
            subscriptions=self._random.choice([None, None, "create", "skip"]),
        )
        for choice in (options, options._replace(cluster=snapshot.cluster))[self._random.random() < 0.25 :]:
            selection = self._select(choice)
            if selection == "ambiguous":
                self.run(choice)
            elif selection and (selection.ids == [snapshot.id] or not must_read_it):
                # It is rare that the data is not simply that of the last snapshot, so that is always tested.
                is_rare = selection.ids != [self._repository.snapshots[-1].id]
                if is_rare or self._random.random() < 0.6:
                    return choice
        return options._replace(snapshot=snapshot.id)

    def run(self, options: Options, *, may_kill: bool = False, unreadable: set[Point] | None = None) -> None:
        """Restores, and updates the model. A stopped target is started afterward, unless it is refused.

        `unreadable` has the target's points in a corrupt file, which the restore must repair.
        """
        site, node, selection = self._site, self._site.any_node(), self._select(options)
        destination = ["-host", node.address] if node.is_running() else ["-config", str(node.config)]
        flags = [*destination, *option_flags(options)]
        assert selection is not None
        if selection == "ambiguous":
            self._tools.run("restore", flags + self._random.choice([[], ["-dry-run"]])).expect_refusal(
                "-cluster"
            )
            self._journal.counts["restore outcome: refused, names -cluster"] += 1
            self._check_unchanged(node)
            return
        snapshot, is_own = selection.snapshot, selection.snapshot.cluster == site.id
        gaps = (
            self._repository.gaps(snapshot, with_replaced=options.fills_gaps)
            if len(selection.ids) == 1
            else []
        )
        expected = predict.restore(site.state, snapshot, gaps, options, is_own)
        interruption = random_interruption(self._random, site.kill_servers) if may_kill else None

        preview = None
        if interruption or self._random.random() < PREVIEWED:
            preview = Plan(self._tools.run("restore", [*flags, "-dry-run"]))
            preview.check_ends(selection, self._target_pattern(node))
            preview.check_contents(expected, options, has_read_files=False)
            self._journal.counts["dry runs of restore"] += 1
            if unreadable is None:
                self._check_unchanged(node)
        result = self._tools.run_to_completion("restore", flags, interruption)
        plan = Plan(result)
        created = (preview or plan).objects("create")
        if result.was_interrupted:
            # The first run has created some of the objects, so only the dry run lists them all.
            for entry in created - plan.objects("create"):
                expected.required.pop(entry, None)
        elif preview:
            plan.check_same(preview)
        plan.check_ends(selection, self._target_pattern(node))
        plan.check_contents(expected, options, has_read_files=True)
        self._count(options, selection, expected, plan)
        if plan.is_refused:
            self._check_unchanged(node)
            return

        if not node.is_running():
            site.cluster.start()
        elif may_kill and self._random.random() < 0.2:
            self._journal.counts["kills of servers right after restore"] += 1
            site.kill_servers()
        # Without a MISSING line, a gap excuses nothing.
        expected.gaps = expected.gaps if plan.missing else []
        site.state.metadata |= {entry: snapshot.state.metadata[entry] for entry in created}
        site.update_defaults()
        self._check_result(
            predict.possible_values(
                site.state.points, unreadable or set(), expected, options, self._journal.written
            )
        )

    def _check_result(self, possible: dict[Point, set[Value | None]]) -> None:
        """Gives each point of the model one of its possible values, and compares all nodes with the model."""
        site = self._site
        states = [observe.read_state(node) for node in site.cluster.nodes]
        found = states[0].points
        points = {
            p: found.get(p) if found.get(p) in values else next(iter(values))
            for p, values in possible.items()
        }
        before = site.state.points
        site.state = State(
            {p: value for p, value in points.items() if value is not None}, site.state.metadata
        )
        for node, state in zip(site.cluster.nodes, states, strict=True):
            site.state.check(state, node.name)
        self._journal.counts["restores that changed points"] += site.state.points != before

    def _check_unchanged(self, node: Node) -> None:
        if node.is_running():
            self._site.check()
        elif created := [path.name for path in node.root.iterdir() if path != node.config]:
            raise Violation(f"a dry run or a refusal has created {created} in {node.root}")

    def _select(self, options: Options) -> predict.Choice:
        snapshots = self._repository.snapshots
        damaged = {it.id for it in snapshots if self._has_gaps(it)}
        return predict.select(snapshots, damaged, options, self._site.id)

    def _has_gaps(self, snapshot: Snapshot) -> bool:
        return bool(self._repository.damaged_shards(snapshot) or self._repository.replaced_shards(snapshot))

    def _target_pattern(self, node: Node) -> str:
        if node.is_running():
            return f"cluster {self._site.id or '[0-9]+'} at http://{re.escape(node.address)}"
        return f"a new server in {re.escape(str(node.root / 'data'))} .*"

    def _request(self, snapshot: Snapshot) -> Scope:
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

    def _count(self, options: Options, selection: Selection, expected: Restored, plan: Plan) -> None:
        counts = self._journal.counts
        outcome = (
            "refused, names -skip-expired" if plan.is_refused else "MISSING" if plan.missing else "exit 0"
        )
        counts[f"restore outcome: {outcome}"] += 1
        if plan.is_refused:
            return
        flag = "-snapshot" if options.snapshot else "-cluster" if options.cluster else "no flag"
        owner = "the target's" if selection.snapshot.cluster == self._site.id else "another"
        counts[f"restores from {owner} cluster, chosen by {flag}"] += 1
        counts["restores from two snapshots"] += len(selection.ids) > 1
        if expected.withheld or any(entry.kind == "subscription" for entry in expected.required):
            counts[
                f"restores of subscriptions from {owner} cluster, -subscriptions {options.subscriptions}"
            ] += 1
        for gap in expected.gaps:
            counts[
                f"gaps restored: {gap.cause} shard{', filled' * bool(options.fills_gaps and gap.fill)}"
            ] += 1


def option_flags(options: Options) -> list[str]:
    values = {
        "-snapshot": options.snapshot,
        "-cluster": options.cluster,
        "-subscriptions": options.subscriptions,
    }
    switches = {
        "-replace": options.replaces,
        "-skip-expired": options.skips_expired,
        "-fill-gaps": options.fills_gaps,
    }
    return [
        *scope_flags(options.scope),
        *(word for flag, value in values.items() if value for word in (flag, value)),
        *(flag for flag, is_set in switches.items() if is_set),
    ]
