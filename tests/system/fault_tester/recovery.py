"""The operator's part: restarts nodes, follows the documented next steps, and waits for full replication."""

import threading
from typing import Any

from . import api
from .evidence import GUARANTEED_DELAY
from .history import DiskLoss, History, Outage, Removal, Request
from .network import RPC_PORT, address
from .node import Node
from .plan import DIRECTORIES

# In seconds. Longer than the 60 seconds for which a node tries to join.
RECOVERY_TIMEOUT = 90.0
# After this much of the timeout the clients are suspended, in case the machine is too busy to catch up.
RECOVERY_UNDER_LOAD = 30.0
POLL_INTERVAL = 0.25


class RecoveryError(Exception):
    """The cluster did not recover, although the operator did what the manual says."""


class Operator:
    def __init__(self, history: History, nodes: list[Node], stop: threading.Event) -> None:
        self._history = history
        self._nodes = nodes
        self._stop = stop
        self.suspend_clients = threading.Event()

    def sleep(self, seconds: float) -> None:
        """Raises InterruptedError if the run is being stopped."""
        if self._stop.wait(seconds):
            raise InterruptedError

    def start(self, node: Node, outage: Outage) -> None:
        """Starts a stopped node, and ends `outage` once it responds."""
        history = self._history
        deadline = history.now() + RECOVERY_TIMEOUT
        while True:
            history.note(f"start node {node.number}")
            restart = history.now()
            node.start()
            while node.is_running() and history.now() < deadline:
                if api.request(node.number, "GET", "/ping").ok:
                    outage.end = history.now()
                    history.restarts.append(Request(node.number, restart, outage.end))
                    return
                if node.is_damaged and history.now() > restart + GUARANTEED_DELAY:
                    self._drop_earlier_ids(node)
                self._check_intact_nodes()
                self.sleep(POLL_INTERVAL)
            history.restarts.append(Request(node.number, restart, history.now()))
            if history.now() >= deadline:
                raise RecoveryError(f"node {node.number} did not start: {node.last_line()}")
            self.handle_exit(node)
            self.sleep(POLL_INTERVAL)

    def handle_exit(self, node: Node) -> None:
        """Prepares the next start of a node that exited by itself."""
        history = self._history
        output = node.output()
        history.note(f"node {node.number} exited: {node.last_line()}")
        if "panicked" in output:
            raise RecoveryError(f"node {node.number} panicked: {output[output.index('panicked') :][:300]}")
        if not node.is_damaged:
            raise RecoveryError(f"node {node.number} exited with intact directories: {node.last_line()}")
        if "create a directory named 0" in node.last_line():
            history.note(f"create wal/0 on node {node.number}, as its message says")
            (node.root / "wal" / "0").mkdir(parents=True, exist_ok=True)
            return
        # The manual's step for any other refusal is to replace the node.
        if refusal := self.drop_server(node, RECOVERY_TIMEOUT):
            raise RecoveryError(f"node {node.number} can neither start nor be removed: {refusal}")
        self.empty(node)

    def _check_intact_nodes(self) -> None:
        """Reports the exit of an intact node, which would otherwise show only as a timeout elsewhere."""
        for node in self._nodes:
            if node.lock.acquire(blocking=False):
                try:
                    if not node.is_running() and not node.is_damaged:
                        self.handle_exit(node)
                finally:
                    node.lock.release()

    def empty(self, node: Node) -> None:
        self._history.note(f"empty all directories of node {node.number}")
        self._history.losses.append(DiskLoss(node.number, self._history.now()))
        for directory in DIRECTORIES:
            node.wipe(directory)

    def drop_server(self, node: Node, timeout: float) -> str | None:
        """Removes every node ID at the address of a stopped or paused node, or returns the last refusal."""
        history = self._history
        history.removals.append(Removal(node.number, history.now()))
        node.is_damaged = True
        deadline = history.now() + timeout
        refusal = "no other node responds"
        while history.now() < deadline:
            self._check_intact_nodes()
            still_listed = False
            responses = 0
            for peer in self._nodes:
                servers = api.query(peer.number, "SHOW SERVERS") if peer is not node else None
                if servers is None or not servers.ok:
                    continue
                responses += 1
                for node_id in ids_at(servers.rows, node.number):
                    still_listed = True
                    response = api.query(peer.number, f"DROP SERVER {node_id}")
                    if response.ok:
                        history.note(f"DROP SERVER {node_id} (node {node.number})")
                    else:
                        refusal = response.text
            # One peer is not enough, because its metadata may be out of date.
            if not still_listed and responses > history.nodes // 2:
                return None
            self.sleep(POLL_INTERVAL)
        history.note(f"DROP SERVER failed for node {node.number}: {refusal}")
        return refusal

    def _drop_earlier_ids(self, node: Node) -> None:
        """A node that lost its identity joins with a new ID. The manual says to remove the old one."""
        for peer in self._nodes:
            for old_id in ids_at(api.query(peer.number, "SHOW SERVERS").rows, node.number)[:-1]:
                self._history.removals.append(Removal(node.number, self._history.now()))
                if api.query(peer.number, f"DROP SERVER {old_id}").ok:
                    self._history.note(f"DROP SERVER {old_id} (an earlier ID of node {node.number})")

    def await_recovery(self) -> None:
        """Waits until all nodes have reported full replication for as long as G3 lets a status be stale."""
        history = self._history
        start = history.now()
        healthy_since = None
        while healthy_since is None or history.now() < healthy_since + GUARANTEED_DELAY:
            self._restart_exited_nodes()
            problem = next(filter(None, map(self._find_problem, self._nodes)), None)
            if problem and history.now() > start + RECOVERY_UNDER_LOAD and not self.suspend_clients.is_set():
                history.note("suspend the clients")
                self.suspend_clients.set()
            if problem and history.now() > start + RECOVERY_TIMEOUT:
                raise RecoveryError(f"not fully replicated after {RECOVERY_TIMEOUT:.0f} s: {problem}")
            healthy_since = None if problem else healthy_since or history.now()
            self.sleep(4 * POLL_INTERVAL)
        history.recoveries.append(history.now())
        history.note("fully replicated")
        self.suspend_clients.clear()
        for node in self._nodes:
            node.is_damaged = False

    def _restart_exited_nodes(self) -> None:
        history = self._history
        for node in self._nodes:
            if not node.is_running():
                outage = history.begin_outage("down", node.number)
                # The time of the exit is unknown.
                outage.start = max(history.recoveries, default=0.0)
                self.handle_exit(node)
                self.start(node, outage)

    def _find_problem(self, node: Node) -> str | None:
        """Returns why `node` does not consider the cluster fully replicated."""
        ready = api.request(node.number, "GET", "/ready")
        servers = api.query(node.number, "SHOW SERVERS")
        shards = api.query(node.number, "SHOW REPLICATION")
        for response in (ready, servers, shards):
            if not response.ok:
                return f"node {node.number} responds: {response.text.strip()}"
        for other in self._nodes:
            ids = ids_at(servers.rows, other.number)
            if not ids:
                return f"node {node.number} does not list node {other.number}"
            if len(ids) > 1:
                self._drop_earlier_ids(other)
                return f"node {node.number} lists node {other.number} with the IDs {ids}"
        problems = [row for row in servers.rows if row["state"] != "up"]
        problems += [row for row in shards.rows if row["current"] < row["wanted"]]
        return f"node {node.number} reports {problems[0]}" if problems else None


def ids_at(servers: list[dict[str, Any]], node: int) -> list[int]:
    """Returns the IDs that the rows of SHOW SERVERS list at a node's address, oldest first."""
    return sorted({row["id"] for row in servers if row["tcp_addr"] == f"{address(node)}:{RPC_PORT}"})
