"""Runs one seed: random steps on the clusters that share a repository, then a drill with every snapshot."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from random import Random

from system_harness.ports import reserve_ports
from system_harness.waiting import NotYet, retry

from . import subscriber
from .changes import TIMES, Journal, NotApplicable, Site
from .cluster import NODES_MAX, PORTS, Layout, new_cluster
from .losses import Losses
from .model import Snapshot, State, Violation
from .predict import Options
from .repository import Repository
from .restores import Restores
from .tools import Tools

STEPS_MIN, STEPS_MAX = 10, 30
# The shares of the seeds whose source and target have several nodes, and of those sources that lose one.
CLUSTERED_SOURCES, CLUSTERED_TARGETS, REMOVALS = 0.2, 0.05, 0.7
# The share of the seeds in which a second server uses the repository, and its share of their steps.
NEIGHBORS, NEIGHBOR_STEPS = 0.35, 0.35

Step = Callable[[], None]


class Sequence:
    def __init__(self, seed: int, binary: Path, directory: Path, first_port: int) -> None:
        self.journal = Journal()
        self._random = Random(seed)
        self._binary = binary
        self._directory = directory
        self._first_port = first_port
        self._tools = Tools(binary, directory, self.journal)
        self._repository = Repository(directory, self._tools)
        self._subscriber_port = 0

    def run(self) -> None:
        """Raises a `Violation` at the first difference from the model."""
        reservation, ports = reserve_ports(self._first_port, PORTS)
        self._subscriber_port = ports.start
        # These come first, so that they do not depend on where a kill lands.
        source, target = self._layout(CLUSTERED_SOURCES), self._layout(CLUSTERED_TARGETS)
        neighbor = self._layout(0) if self._random.random() < NEIGHBORS else None
        with reservation:
            with ExitStack() as stack:
                sites = [self._new_site(stack, "source", source)]
                sites += [self._new_site(stack, "neighbor", neighbor)] if neighbor else []
                self._run_steps(sites)
            # The sources are gone, so whatever arrives is from the target.
            with subscriber.receive(self._subscriber_port) as received, ExitStack() as stack:
                self._drill(self._new_site(stack, "target", target), received)

    def _layout(self, clustered: float) -> Layout:
        compacts = self._random.random() < 0.6
        if self._random.random() < clustered:
            return Layout(self._random.randint(2, NODES_MAX), 1, compacts)
        return Layout(1, self._random.randint(1, 2), compacts)

    def _new_site(self, stack: ExitStack, role: str, layout: Layout) -> Site:
        self.journal.actions.append(f"{role}: {layout}")
        self.journal.counts[f"{role}s with nodes x cores = {layout.nodes} x {layout.cores}"] += 1
        cluster = stack.enter_context(
            new_cluster(self._binary, self._directory / role, self._first_port, layout)
        )
        return Site(cluster, f"http://127.0.0.1:{self._subscriber_port}", self._random, self.journal)

    def _run_steps(self, sites: list[Site]) -> None:
        source = sites[0]
        loses_node = len(source.cluster.nodes) > 1 and self._random.random() < REMOVALS
        losses = {
            site: Losses(site, self._repository, self._tools, self._random, self.journal) for site in sites
        }
        for site in sites:
            site.cluster.start()
            site.create_database(replication=1 if loses_node and site is source else None)
            self._attempt(site, site.write)
            # These need earlier steps, so they would otherwise be in few snapshots.
            for steps in ([site.create_user, site.grant], [site.create_subscription]):
                for step in steps if self._random.random() < 0.3 else []:
                    self._attempt(site, step)

        # The steps of a cluster take several times as long.
        count = self._random.randint(
            STEPS_MIN, STEPS_MAX if len(source.cluster.nodes) == 1 else 2 * STEPS_MIN
        )
        removal = self._random.randrange(count // 4, count * 3 // 4) if loses_node else None
        for number in range(count):
            if number == removal:
                self._attempt(source, losses[source].remove_node)
            site = sites[-1] if self._random.random() < NEIGHBOR_STEPS else source
            weights = site.steps() | losses[site].steps()
            while not self._attempt(site, self._random.choices(list(weights), list(weights.values()))[0]):
                pass
        for site in sites:
            if not any(snapshot.cluster == site.id for snapshot in self._repository.snapshots):
                self._attempt(site, losses[site].backups.backup)
            site.check()
        losses[source].backups.verify()
        for name in ("snapshots_total", "compactions_total"):
            has_run = any(node.metric(name) for node in source.cluster.nodes)
            self.journal.counts[f"sources with {name} > 0 since their last start"] += has_run

    def _attempt(self, site: Site, step: Step) -> bool:
        try:
            step()
        except NotApplicable:
            return False
        self.journal.counts[f"step {step.__name__}"] += 1
        site.check()
        return True

    def _drill(self, target: Site, received: list[str]) -> None:
        """Restores each snapshot into the empty target, which must not forward writes unasked."""
        # A single node sometimes receives its first snapshot before it has ever started.
        is_offline = len(target.cluster.nodes) == 1 and self._random.random() < 0.3
        self.journal.counts["drills with -config"] += is_offline
        if not is_offline:
            target.cluster.start()
        restores = Restores(target, self._repository, self._tools, self._random, self.journal)
        snapshots, allowed = self._repository.snapshots, set()
        for snapshot in self._random.sample(snapshots, len(snapshots)):
            options = restores.choose(snapshot, Options(), must_read_it=True)
            restores.run(options)
            self.journal.counts["drills"] += 1
            allowed |= self._probe(target, snapshot, options.subscriptions == "create", received)
            for entry in target.state.entries("database"):
                target.execute(f"DROP DATABASE {entry.database}")
            for entry in target.state.entries("user"):
                target.execute(f"DROP USER {entry.name}")
            target.state = State()
            target.update_defaults()
        if sent := set(received) - allowed:
            raise Violation(f"a drill has sent points of {sent} to the subscriber")

    def _probe(self, target: Site, snapshot: Snapshot, subscribes: bool, received: list[str]) -> set[str]:
        """Writes to each policy that had a subscription. Returns the measurements that it must forward."""
        forwarded = set()
        for entry in snapshot.state.entries("subscription"):
            policy = entry.name.partition(".")[0]
            if not snapshot.scope.has_policy(entry.database, policy):
                continue
            probe = f"probe_{snapshot.id}_{entry.database}_{policy}"
            path = f"/write?db={entry.database}&rp={policy}&precision=s"

            def write(probe: str = probe, path: str = path) -> None:
                target.any_node().request(path, f"{probe},host=a f=1 {TIMES[-1]}")
                if subscribes and probe not in received:
                    raise NotYet(f"the subscriber has not received {probe}")

            retry(write)
            forwarded |= {probe} if subscribes else set()
            self.journal.counts[
                f"writes after a drill that {'are' if subscribes else 'are not'} forwarded"
            ] += 1
        return forwarded
