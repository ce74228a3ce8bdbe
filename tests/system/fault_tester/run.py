"""One run: forms a cluster, injects the planned faults under load, and reads every node's files."""

import signal
import subprocess
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from system_harness import waiting

from . import api, schema
from .evidence import GUARANTEED_DELAY
from .faults import Injector
from .history import History, Series, ShardDeletion
from .network import Network
from .node import Node
from .plan import Plan
from .recovery import POLL_INTERVAL, RECOVERY_TIMEOUT, Operator, RecoveryError, ids_at
from .workload import Workload

# The seconds of load without faults before each round.
HEALTHY_TIME = 2.0
# The seconds that a node gets to exit after SIGTERM.
EXIT_TIMEOUT = 60

wait_for = partial(waiting.wait_for, timeout=RECOVERY_TIMEOUT, interval=POLL_INTERVAL)


class SetupError(Exception):
    """The run could not begin, so it says nothing about the guarantees."""


class Run:
    def __init__(self, plan: Plan, binary: Path, directory: Path) -> None:
        self.history = History(plan.nodes, plan.replicas)
        self._plan = plan
        self._network = Network(plan.nodes)
        self._nodes = [Node(binary, directory, number) for number in range(1, plan.nodes + 1)]
        self._stop = threading.Event()
        self._operator = Operator(self.history, self._nodes, self._stop)
        self._workload = Workload(self.history, plan.seed)
        self._shards: dict[Series, int] = {}

    def execute(self) -> None:
        """Fills the history. No process is left running, even after an exception."""
        try:
            self._form_cluster()
            try:
                self._inject_faults_under_load()
                self._await_convergence()
            except RecoveryError as error:
                self.history.recovery_failures.append(str(error))
            self._read_files()
        finally:
            for node in self._nodes:
                node.kill()

    def _form_cluster(self) -> None:
        numbers = [node.number for node in self._nodes]
        for node in self._nodes:
            self._start_new_node(node)
            node.configure([number for number in numbers if number != node.number])
        statement = f"CREATE DATABASE {api.DATABASE} WITH REPLICATION {self._plan.replicas}"
        wait_for("the database", lambda: api.query(1, statement).ok)
        wait_for("the first write", self._workload.write_every_series)
        wait_for("the first TSM files", self._locate_series)
        try:
            self._operator.await_recovery()
        except RecoveryError as error:
            raise SetupError(f"the new cluster is not healthy: {error}") from error
        self.history.first_owners = self._owners()

    def _start_new_node(self, node: Node) -> None:
        node.configure([] if node.number == 1 else [1])
        node.start()
        wait_for(
            f"node {node.number}",
            lambda: not node.is_running() or api.request(node.number, "GET", "/ready").ok,
        )
        if not node.is_running():
            raise SetupError(f"node {node.number} exited: {node.output()}")

    def _locate_series(self) -> bool:
        """Finds each series' shard in the TSM files, and returns whether all replicas have such files."""
        holders = defaultdict(set)
        for node in self._nodes:
            for shard, directory in node.shard_directories().items():
                for file in directory.glob("*.tsm"):
                    for point in schema.parse_lines(node.inspect("dump", "-values", file).stdout):
                        self._shards[point.series] = shard
                        holders[point.series].add(node.number)
        return all(len(holders[series]) == self._plan.replicas for series in schema.ALL_SERIES)

    def _owners(self) -> dict[Series, frozenset[int]]:
        """Returns the owners of each series in a fully replicated cluster."""
        for node in self._nodes:
            servers = api.query(node.number, "SHOW SERVERS")
            shards = api.query(node.number, "SHOW SHARDS")
            if servers.ok and shards.ok:
                numbers = {
                    str(node_id): other.number
                    for other in self._nodes
                    for node_id in ids_at(servers.rows, other.number)
                }
                # An owner with a remark, such as `3 (copying)`, has no complete replica.
                owners = {
                    row["id"]: frozenset(numbers[id_] for id_ in row["owners"].split(",") if id_ in numbers)
                    for row in shards.rows
                }
                return {series: owners.get(shard, frozenset()) for series, shard in self._shards.items()}
        raise RecoveryError("no node responds to SHOW SHARDS")

    def _inject_faults_under_load(self) -> None:
        injector = Injector(self.history, self._nodes, self._network, self._operator)
        stop_clients = threading.Event()
        background = self._workload.clients(stop_clients, self._operator.suspend_clients)
        background.append(lambda: self._watch_shards(stop_clients))
        with ThreadPoolExecutor(len(background) + max(map(len, self._plan.rounds), default=0)) as pool:
            clients = [pool.submit(task) for task in background]
            try:
                for faults in self._plan.rounds:
                    self._operator.sleep(HEALTHY_TIME)
                    for injection in [pool.submit(injector.inject, fault) for fault in faults]:
                        injection.result()
                    self._operator.await_recovery()
            except BaseException:
                self._stop.set()
                raise
            finally:
                stop_clients.set()
                for client in clients:
                    client.result()

    def _watch_shards(self, stop: threading.Event) -> None:
        """Records each shard directory that disappears from a node whose directories are intact."""
        before: dict[int, set[int]] = {}
        while not stop.wait(POLL_INTERVAL):
            for node in self._nodes:
                shards = set(node.shard_directories())
                for shard in before.get(node.number, shards) - shards:
                    holders = frozenset(
                        peer.number for peer in self._nodes if shard in peer.shard_directories()
                    )
                    if not node.is_damaged:
                        deletion = ShardDeletion(node.number, self.history.now(), shard, holders)
                        self.history.shard_deletions.append(deletion)
                before[node.number] = shards

    def _await_convergence(self) -> None:
        self.history.note("stop the clients")
        self._operator.sleep(GUARANTEED_DELAY)
        self._operator.await_recovery()
        self._workload.read_every_series()
        self.history.final_owners = self._owners()

    def _read_files(self) -> None:
        history = self.history
        history.note("stop all nodes")
        for node in self._nodes:
            node.send(signal.SIGCONT)
            node.send(signal.SIGTERM)
        for node in self._nodes:
            try:
                node.wait(EXIT_TIMEOUT)
            except subprocess.TimeoutExpired:
                history.note(f"kill node {node.number}, which ignored SIGTERM")
                node.kill()
            export = node.inspect("export")
            if export.returncode == 0:
                history.files[node.number] = schema.parse_lines(export.stdout)
            elif not node.is_damaged:
                history.corrupt_files.append(f"node {node.number}: {export.stderr.strip()}")
