"""Upgrades a three-node cluster of the last release node by node, under writes, deletes and queries."""

import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from system_harness.waiting import NotYet, retry

from . import runner
from .cluster import POLL_INTERVAL, STEP_TIMEOUT, Cluster
from .levels import NEW_LEVEL, OLD_LEVEL
from .model import REPLICATION_DELAY
from .node import Exited, Node
from .report import Report, log
from .steps import DWELL, check_replicas
from .upgrade_client import Client, Database, Tally

# With two replicas, the only new node must scan shards on old nodes, and the only old node on new ones.
DATABASES = [Database("triple", 3, "quorum"), Database("double", 2, "all"), Database("hinted", 2, "one")]
# Each election has an even chance of choosing the wanted release.
ELECTIONS_MAX = 20
# The share of operations that may fail or warn while all nodes are up, because a busy machine stalls them.
FAILED_SHARE_MAX = 0.1
# The seconds between a client's operations.
PAUSE = 0.02


class Upgrade:
    def __init__(self, cluster: Cluster, report: Report, old_binary: Path, seed: int, quota: int) -> None:
        self._cluster = cluster
        self._report = report
        self._old_binary = old_binary
        self._quota = quota
        self._clients = [Client(cluster, report, database, seed) for database in DATABASES]
        self._threads: list[threading.Thread] = []
        self._stopping = threading.Event()

    def run(self) -> None:
        self._start()
        self._stage(new_leader=False)
        self._upgrade_a_node()
        self._stage(new_leader=False)
        self._stage(new_leader=True)
        self._upgrade_a_node()
        self._stage(new_leader=True)
        self._stage(new_leader=False)
        self._upgrade_a_node()
        retry(self._check_new_level)
        self._stage(new_leader=True)
        self._try_downgrade()
        self._check_final_content()

    def stop_clients(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _start(self) -> None:
        self._report.begin("start")
        for _ in range(3):
            self._cluster.add(self._old_binary)
        self._cluster.settle()
        for client in self._clients:
            name, replicas, _level = client.database
            retry(partial(self._cluster.query, f"CREATE DATABASE {name} WITH REPLICATION {replicas}"))
            retry(client.add_shard_group)
            self._threads.append(threading.Thread(target=self._run_client, args=[client]))
            self._threads[-1].start()

    def _run_client(self, client: Client) -> None:
        try:
            while not self._stopping.wait(PAUSE):
                client.step()
        except Exception:  # noqa: BLE001 (the run must not pass without this client)
            self._report.fail("a client stopped", traceback.format_exc())

    def _stage(self, *, new_leader: bool) -> None:
        """Exercises the cluster under a leader of the given release."""
        upgraded = sum(map(self._cluster.is_upgraded, self._cluster.members))
        self._report.begin(f"{upgraded} of 3 nodes upgraded, {'new' if new_leader else 'old'} leader")
        for attempt in range(ELECTIONS_MAX):
            leader = retry(self._leader)
            if self._cluster.is_upgraded(leader) == new_leader:
                self._exercise()
                if retry(self._leader) is leader:
                    return
            else:
                # Leaders that stop in good order can keep choosing each other as their successors.
                with self._stopped(leader, kill=attempt > 0):
                    self._cluster.start(leader, leader.binary)
        raise RuntimeError(f"no leader of the wanted release lasted, in {ELECTIONS_MAX} attempts")

    def _exercise(self) -> None:
        """Waits until each client has run its quota of each operation through each node."""
        for client in self._clients:
            retry(client.add_shard_group)
            client.tally = Tally()
        retry(self._check_scans_are_remote)
        retry(self._check_quotas, STEP_TIMEOUT, POLL_INTERVAL)
        for client in self._clients:
            with client.lock:
                effective, failed = client.tally.effective.total(), client.tally.failed.total()
            figures = f"{client.database.name}: {effective} operations succeeded, {failed} failed or warned"
            log(figures)
            if failed > FAILED_SHARE_MAX * (effective + failed):
                self._report.fail("too many operations failed", figures)

    def _check_scans_are_remote(self) -> None:
        shards = [row[7].split(",") for row in self._cluster.query("SHOW SHARDS") if row[1] == "double"]
        if nodes := set(shards[0]).intersection(*shards):
            raise NotYet(f"nodes {nodes} own every shard, so they never scan those of another release")

    def _check_quotas(self) -> None:
        missing = [
            f"{name} on {client.database.name} through {node.name}"
            for client in self._clients
            for name in client.operations
            for node in self._cluster.members
            if client.tally.effective[name, node] < self._quota
        ]
        if missing:
            raise NotYet(f"fewer than {self._quota} of these operations succeeded: {missing}")

    def _upgrade_a_node(self) -> None:
        """Takes the leader only if it is the last old node."""
        leader, client = retry(self._leader), self._clients[0]
        old_nodes = [it for it in self._cluster.members if not self._cluster.is_upgraded(it)]
        node = next((it for it in old_nodes if it is not leader), leader)
        self._report.begin(f"upgrade {node.name}")
        with self._stopped(node), self._cluster.balancer.pick() as peer:
            # The level never falls, so this also covers the stages before.
            if (level := retry(peer.feature_level)) != OLD_LEVEL:
                self._report.fail("wrong feature level", f"{level} instead of {OLD_LEVEL}")
            with client.lock:
                # The node must delete a measurement that it knows at most from hints.
                measurement = retry(partial(client.create_measurement, peer))
                self._cluster.start(node)
                retry(partial(client.delete_measurement, node, measurement))

    def _check_new_level(self) -> None:
        levels = [node.feature_level() for node in self._cluster.members]
        if set(levels) != {NEW_LEVEL}:
            raise NotYet(f"the feature levels are {levels}, not {NEW_LEVEL}")
        log(f"feature level {OLD_LEVEL} to {NEW_LEVEL}")

    def _try_downgrade(self) -> None:
        """The old release must start exactly if it supports the cluster's feature level."""
        self._report.begin("try a downgrade")
        node = self._cluster.members[0]
        with self._stopped(node):
            try:
                self._cluster.start(node, self._old_binary)
            except Exited as error:
                log(str(error))
                # The old release cannot read the level from a snapshot that has a field of the new one.
                is_for_level = "feature level" in str(error) or "unknown metadata format" in str(error)
                if NEW_LEVEL == OLD_LEVEL or not is_for_level:
                    self._report.fail("the old release exited, but not for a newer level", str(error))
            else:
                if NEW_LEVEL != OLD_LEVEL:
                    raise RuntimeError("the old release started in the upgraded cluster")
                node.stop()
            self._cluster.start(node)

    def _check_final_content(self) -> None:
        self._report.begin("check final content")
        self.stop_clients()
        self._cluster.settle()
        time.sleep(REPLICATION_DELAY)
        # Each node prefers its own replicas, so this reads all of them before a repair can change any.
        for node in self._cluster.members:
            for client in self._clients:
                retry(partial(client.check_content, node))
        check_replicas(self._report, self._cluster)
        if losses := self._cluster.query("SHOW LOSS"):
            self._report.fail("SHOW LOSS is not empty", f"{len(losses)} rows, such as {losses[0]}")

    def _leader(self) -> Node:
        leaders = [node for node in self._cluster.members if node.metric("meta_is_leader")]
        if len(leaders) != 1:
            raise NotYet(f"the cluster has {len(leaders)} leaders")
        return leaders[0]

    @contextmanager
    def _stopped(self, node: Node, *, kill: bool = False) -> Iterator[None]:
        """Follows the upgrade steps in docs/upgrading.md. The block must start the node again."""
        self._cluster.balancer.withdraw(node)
        retry(partial(self._cluster.command, "can-stop", node.rpc_address))
        log(f"{'killing' if kill else 'stopping'} {node.name}")
        if kill:
            node.kill()
        else:
            node.stop()
        # Deletes wait until the node's lease has expired. Only then do hints and pending deletes accumulate.
        time.sleep(REPLICATION_DELAY + DWELL)
        yield
        retry(partial(self._cluster.command, "status"))


def main() -> int:
    flags = [("--quota", 5, "successes of each operation per stage, database and node")]
    arguments = runner.parse_arguments("upgrade", __doc__, flags)
    report = Report()
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="tidemark-upgrade-")), arguments.binary)
    upgrade = Upgrade(cluster, report, arguments.old_binary, arguments.seed, arguments.quota)
    return runner.run(cluster, report, upgrade.run, upgrade.stop_clients)


if __name__ == "__main__":
    sys.exit(main())
