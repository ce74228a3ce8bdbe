"""What the operator does. The upgrade comes early, so that the later steps test the new binary."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from system_harness.waiting import retry

from . import goals
from .cluster import Cluster
from .levels import NEW_LEVEL, OLD_LEVEL
from .model import REPLICATION_DELAY
from .node import Node
from .report import Report, log
from .workload import GROUP_WEIGHTS, Outage, Workload

# The seconds for which the clients run against each intermediate state.
DWELL = 3
# This many seconds after a crash, only writes at `all` may still fail.
FAILOVER_DEADLINE = 6


def check_replicas(report: Report, cluster: Cluster) -> None:
    repair = json.loads(cluster.command("repair", "-json"))
    log(f"cluster repair verified {repair['verified']} shards")
    if repair["repaired"]:
        report.fail("replicas differed", f"cluster repair changed {repair['repaired']} shards")


@dataclass
class Lifecycle:
    cluster: Cluster
    workload: Workload
    report: Report
    old_binary: Path
    baseline_seconds: int

    def run(self) -> None:
        for step in [
            self.start_one_node,
            self.grow_to_three,
            self.upgrade,
            self.load_more_history,
            self.lower_replication,
            self.grow_to_six,
            self.shrink_to_three,
            self.raise_replication,
            self.lose_a_disk,
            self.lose_a_node,
            self.check_final_content,
        ]:
            self.report.begin(step.__name__.replace("_", " "))
            step()
            if losses := self.cluster.query("SHOW LOSS"):
                self.report.fail("SHOW LOSS is not empty", f"{len(losses)} rows, such as {losses[0]}")
                self.cluster.query("DROP LOSS ALL")

    def start_one_node(self) -> None:
        self.cluster.add(self.old_binary)
        for database in self.workload.databases:
            self.cluster.query(f"CREATE DATABASE {database.name}")
        self.workload.load_groups(GROUP_WEIGHTS[:1])
        self.workload.start()
        time.sleep(DWELL)

    def grow_to_three(self) -> None:
        for _ in range(2):
            self.cluster.add(self.old_binary)
        self._set_replication(single=2, double=2, triple=3)
        retry(partial(self.cluster.command, "status"))

    def upgrade(self) -> None:
        for node in self.cluster.members:
            if self.cluster.status()["feature_level"] != OLD_LEVEL:
                self.report.fail("wrong feature level", f"it changed before the upgrade of {node.name}")
            self.cluster.balancer.withdraw(node)
            retry(partial(self.cluster.command, "can-stop", node.rpc_address))
            self.workload.outage = Outage.RESTART
            node.stop()
            self.cluster.start(node)
            retry(partial(self.cluster.command, "status"))
            time.sleep(DWELL)
        self.workload.outage = Outage.NONE
        self.cluster.settle()
        status = self.cluster.status()
        log(f"feature level {OLD_LEVEL} to {status['feature_level']}")
        if status["feature_level"] != NEW_LEVEL:
            raise RuntimeError(f"the upgrade did not end at feature level {NEW_LEVEL}")

    def load_more_history(self) -> None:
        """Adds shard groups that the new release has placed."""
        self.workload.load_groups(GROUP_WEIGHTS[1:])

    def lower_replication(self) -> None:
        """With one replica, no repair can hide a write that a move has lost."""
        self._set_replication(single=1)
        self.cluster.settle()
        self.workload.single.consistency = "one"
        goals.check_balance(self.report, self.cluster)

    def grow_to_six(self) -> None:
        self.cluster.command("rebalance", "pause")
        started = time.monotonic()
        new_nodes = [self.cluster.add() for _ in range(3)]
        self.cluster.settle()
        join_seconds = time.monotonic() - started

        def rebalance() -> None:
            since = time.monotonic() - join_seconds
            self.cluster.command("rebalance", "resume")
            goals.wait_for_write_share(self.report, self.cluster, new_nodes, since)
            self.cluster.settle()

        baseline = self._baseline()
        goals.compare_latency(self.report, baseline, goals.latencies(self.workload, rebalance, moving=True))
        goals.check_balance(self.report, self.cluster)

    def shrink_to_three(self) -> None:
        """Decommissions the three original nodes at once. They are a majority of the voters."""
        leaving = self.cluster.members[:3]
        for node in leaving:
            self.cluster.balancer.withdraw(node)

        def decommission(node: Node) -> None:
            self.cluster.command("decommission", node.rpc_address)
            self.cluster.members.remove(node)
            node.stop()

        def shrink() -> None:
            pool = ThreadPoolExecutor()
            # Does not wait for the other commands after a failure or an interrupt.
            results = pool.map(decommission, leaving)
            pool.shutdown(wait=False)
            list(results)
            self.cluster.settle()

        baseline = self._baseline()
        goals.compare_latency(self.report, baseline, goals.latencies(self.workload, shrink, moving=True))
        goals.check_balance(self.report, self.cluster)

    def raise_replication(self) -> None:
        self.workload.single.consistency = "all"
        self._set_replication(single=2)
        self.cluster.settle()

    def lose_a_disk(self) -> None:
        node = self._crash(leader=False)
        shutil.rmtree(node.root / "data")
        self.cluster.start(node)
        self._finish_recovery()

    def lose_a_node(self) -> None:
        node = self._crash(leader=True)
        self.cluster.members.remove(node)
        retry(partial(self.cluster.command, "remove", node.rpc_address))
        started = time.monotonic()
        goals.wait_for_write_share(self.report, self.cluster, [self.cluster.add()], started)
        self._finish_recovery()

    def check_final_content(self) -> None:
        time.sleep(DWELL)
        self.workload.stop()
        time.sleep(REPLICATION_DELAY)
        # Each node prefers its own replicas, so this reads all of them before a repair can change any.
        for node in self.cluster.members:
            self.workload.check_content(node)
        goals.check_balance(self.report, self.cluster)
        check_replicas(self.report, self.cluster)
        log(self.cluster.command("status"))

    def _set_replication(self, **factors: int) -> None:
        for database, factor in factors.items():
            self.cluster.query(f"ALTER RETENTION POLICY autogen ON {database} REPLICATION {factor}")

    def _baseline(self) -> list[float]:
        return goals.latencies(self.workload, partial(time.sleep, self.baseline_seconds), moving=False)

    def _crash(self, *, leader: bool) -> Node:
        """Kills the leader or a follower while it is serving clients."""
        node = next(it for it in self.cluster.members if it.metric("meta_is_leader") == leader)
        log(f"killing {node.name}")
        self.workload.outage = Outage.CRASH
        node.kill()
        self.cluster.balancer.withdraw(node)
        time.sleep(FAILOVER_DEADLINE)
        self.workload.outage = Outage.RESTART
        time.sleep(DWELL)
        return node

    def _finish_recovery(self) -> None:
        self.cluster.settle()
        self.workload.outage = Outage.NONE
        if not self.cluster.query("SHOW LOSS"):
            self.report.fail("SHOW LOSS is empty", "it should list the shards of the lost disk or node")
        self.cluster.query("DROP LOSS ALL")
