"""Runs one seed: random steps on a source cluster, then a restore of every snapshot into an empty target."""

from collections.abc import Callable
from pathlib import Path
from random import Random

from system_harness.waiting import retry

from . import observe, predict
from .backups import Backups
from .changes import Journal, NotApplicable, Source
from .cluster import NODES_MAX, Cluster, Layout, new_cluster
from .model import Scope, Snapshot, State
from .tools import Tools

STEPS_MIN, STEPS_MAX = 12, 36
# The shares of the seeds whose source and target have three nodes.
CLUSTERED_SOURCES, CLUSTERED_TARGETS = 0.25, 0.1


class Sequence:
    def __init__(self, seed: int, binary: Path, directory: Path, first_port: int) -> None:
        self.journal = Journal()
        self._random = Random(seed)
        self._binary = binary
        self._directory = directory
        self._first_port = first_port
        self._tools = Tools(binary, directory, self.journal)

    def run(self) -> None:
        """Raises a `Violation` at the first difference from the model."""
        source_layout = self._layout("source", CLUSTERED_SOURCES)
        target_layout = self._layout("target", CLUSTERED_TARGETS)
        with new_cluster(self._binary, self._directory / "source", self._first_port, source_layout) as source:
            source.start()
            snapshots = self._run_steps(source)
            self._count_background_work(source)
        self._tools.run("backup verify", []).expect(0)
        with new_cluster(self._binary, self._directory / "target", self._first_port, target_layout) as target:
            self._restore_each(snapshots, target)

    def _layout(self, role: str, clustered: float) -> Layout:
        compacts = self._random.random() < 0.6
        if self._random.random() < clustered:
            layout = Layout(NODES_MAX, 1, compacts)
        else:
            layout = Layout(1, self._random.randint(1, 2), compacts)
        self.journal.actions.append(f"{role}: {layout}")
        self.journal.counts[f"{role}s with nodes x cores = {layout.nodes} x {layout.cores}"] += 1
        return layout

    def _run_steps(self, cluster: Cluster) -> list[Snapshot]:
        source = Source(cluster, self._random, self.journal)
        backups = Backups(source, self._tools, self._random, self.journal)
        weights = source.steps() | backups.steps()

        def attempt(step: Callable[[], None]) -> bool:
            try:
                step()
            except NotApplicable:
                return False
            self.journal.counts[f"step {step.__name__}"] += 1
            node = source.any_node()
            source.state.check(observe.read_state(node), node.name)
            return True

        attempt(source.create_database)
        attempt(source.write)
        # A grant needs two earlier steps, so it would otherwise be in few snapshots.
        if self._random.random() < 0.3:
            attempt(source.create_user)
            attempt(source.grant)
        remaining = self._random.randint(STEPS_MIN, STEPS_MAX)
        while remaining:
            remaining -= attempt(self._random.choices(list(weights), list(weights.values()))[0])
        if not backups.snapshots:
            attempt(backups.backup)
        return backups.snapshots

    def _count_background_work(self, cluster: Cluster) -> None:
        for name in ("snapshots_total", "compactions_total"):
            has_run = any(node.metric(name) for node in cluster.nodes)
            self.journal.counts[f"sources with {name} > 0 since their last start"] += has_run

    def _restore_each(self, snapshots: list[Snapshot], target: Cluster) -> None:
        # A single node sometimes receives its first snapshot before it has ever started.
        is_offline = len(target.nodes) == 1 and self._random.random() < 0.3
        if not is_offline:
            target.start()
        for snapshot in self._random.sample(snapshots, len(snapshots)):
            node = self._random.choice(target.nodes)
            destination = ["-config", str(node.config)] if is_offline else ["-host", node.address]
            self._tools.run("restore", [*destination, "-snapshot", snapshot.id]).expect(0)
            self.journal.counts[f"snapshots restored into an empty target with {destination[0]}"] += 1
            if is_offline:
                target.start()
                is_offline = False
            found = [observe.read_state(node) for node in target.nodes]
            expected = predict.restore(State(), snapshot, Scope()).resolve(found[0])
            for node, state in zip(target.nodes, found, strict=True):
                expected.check(state, node.name)
            self._empty(target, expected)

    def _empty(self, target: Cluster, state: State) -> None:
        statements = [f"DROP DATABASE {entry.database}" for entry in state.entries("database")]
        statements += [f"DROP USER {entry.name}" for entry in state.entries("user")]
        self.journal.actions.append(f"{target.nodes[0].name}: {'; '.join(statements)}")
        retry(lambda: target.nodes[0].query(statements))
