"""Injects faults. Each outage is recorded from before it begins until after it ends."""

import math
import signal

from . import api
from .evidence import GUARANTEED_DELAY
from .history import DiskLoss, History, Outage, Removal, Request
from .network import Network
from .node import Node
from .plan import DIRECTORIES, Fault
from .recovery import POLL_INTERVAL, RECOVERY_TIMEOUT, Operator, RecoveryError


class Injector:
    def __init__(self, history: History, nodes: list[Node], network: Network, operator: Operator) -> None:
        self._history = history
        self._nodes = nodes
        self._network = network
        self._operator = operator

    def inject(self, fault: Fault) -> None:
        """Runs a fault from its delay to its end. Faults on the same process run one after the other."""
        self._operator.sleep(fault.delay)
        if fault.kind == "partition":
            self._partition(fault)
            return
        action = {
            "kill": self._kill,
            "pause": self._pause,
            "hints": self._delete_hints,
            "wipe": self._wipe,
            "rollback": self._roll_back,
            "replace": self._replace,
            "remove": self._remove_while_paused,
        }[fault.kind]
        node = self._nodes[fault.nodes[0] - 1]
        with node.lock:
            # The wait for recovery deals with a node that has exited by itself.
            if node.is_running():
                action(node, fault)

    def _partition(self, fault: Fault) -> None:
        history = self._history
        outage = history.begin_outage("partitioned", *fault.nodes)
        with self._network.partition(fault.nodes):
            history.note(f"partition {list(fault.nodes)} from the other nodes")
            certain_start = history.now()
            self._operator.sleep(fault.duration)
            outage.certain = (certain_start, history.now())
        outage.end = history.now()
        history.note(f"end the partition of {list(fault.nodes)}")

    def _stay_down(self, node: Node, seconds: float) -> Outage:
        history = self._history
        history.note(f"kill node {node.number}")
        outage = history.begin_outage("down", node.number)
        node.kill()
        certain_start = history.now()
        self._operator.sleep(seconds)
        outage.certain = (certain_start, history.now())
        return outage

    def _kill(self, node: Node, fault: Fault) -> None:
        self._operator.start(node, self._stay_down(node, fault.duration))

    def _begin_pause(self, node: Node) -> Outage:
        self._history.note(f"pause node {node.number}")
        outage = self._history.begin_outage("paused", node.number)
        node.pause()
        outage.certain = (self._history.now(), math.inf)
        return outage

    def _end_pause(self, node: Node, outage: Outage) -> None:
        outage.certain = (outage.certain[0], self._history.now())
        node.send(signal.SIGCONT)
        outage.end = self._history.now()
        self._history.note(f"resume node {node.number}")

    def _pause(self, node: Node, fault: Fault) -> None:
        outage = self._begin_pause(node)
        self._operator.sleep(fault.duration)
        self._end_pause(node, outage)

    def _delete_hints(self, node: Node, fault: Fault) -> None:
        outage = self._stay_down(node, fault.duration)
        self._history.note(f"delete the hints of node {node.number}")
        self._history.losses.append(DiskLoss(node.number, self._history.now(), only_hints=True))
        node.wipe("data/hints")
        self._operator.start(node, outage)

    def _record_damage(self, node: Node, fault: Fault, outage: Outage, since: float = -math.inf) -> None:
        self._history.note(f"{fault.kind} of {', '.join(fault.directories)} on node {node.number}")
        node.is_damaged = True
        if fault.directories != ("meta",):
            self._history.losses.append(DiskLoss(node.number, outage.certain[0], since))

    def _wipe(self, node: Node, fault: Fault) -> None:
        outage = self._stay_down(node, fault.duration)
        self._record_damage(node, fault, outage)
        for directory in fault.directories:
            node.wipe(directory)
        self._operator.start(node, outage)

    def _roll_back(self, node: Node, fault: Fault) -> None:
        pause = self._begin_pause(node)
        self._history.note(f"take a snapshot of node {node.number}")
        node.take_snapshot()
        self._end_pause(node, pause)
        self._operator.sleep(fault.duration)
        outage = self._stay_down(node, 0)
        # Directories from different times can also lose what was stored before the snapshot.
        self._record_damage(
            node, fault, outage, pause.start if fault.directories == DIRECTORIES else -math.inf
        )
        for directory in fault.directories:
            node.roll_back(directory)
        self._operator.start(node, outage)

    def _drop_server(self, node: Node) -> None:
        if refusal := self._operator.drop_server(node, RECOVERY_TIMEOUT):
            raise RecoveryError(f"node {node.number} cannot be removed: {refusal}")

    def _replace(self, node: Node, fault: Fault) -> None:
        outage = self._stay_down(node, fault.duration)
        self._drop_server(node)
        self._operator.empty(node)
        self._operator.start(node, outage)

    def _remove_while_paused(self, node: Node, fault: Fault) -> None:
        """Removes a paused node, lets it run for longer than G7 allows, and then replaces it."""
        history = self._history
        pause = self._begin_pause(node)
        self._operator.sleep(fault.duration)
        self._drop_server(node)
        self._end_pause(node, pause)
        while (start := history.now()) < pause.end + GUARANTEED_DELAY + 2:
            if api.request(node.number, "GET", "/ready").ok:
                history.ready_responses.append(Request(node.number, start, history.now()))
            self._operator.sleep(POLL_INTERVAL)
        history.removals.append(Removal(node.number, pause.end, (pause.end, history.now())))
        outage = self._stay_down(node, 0)
        self._operator.empty(node)
        self._operator.start(node, outage)
