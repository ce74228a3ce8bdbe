"""A private network namespace, and partitions between the nodes on its loopback interface.

All connections between nodes come from 127.0.0.1, so each node runs under its own group ID. The firewall
marks a connection with the number of the node that opened it. Clients are never partitioned.
"""

import ctypes
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager

HTTP_PORT = 8086
RPC_PORT = 8088
CLONE_NEWNET = 0x40000000


def address(node: int) -> str:
    return f"127.0.1.{node}"


def group_id(node: int) -> int:
    # Debian reserves this range, so no existing group gains access to the node's files.
    return 65000 + node


class Network:
    """Moves the calling thread, and the threads and processes that it starts later, to a new namespace."""

    def __init__(self, nodes: int) -> None:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
            raise OSError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        self._nodes = range(1, nodes + 1)
        self._sides: list[tuple[int, ...]] = []
        self._lock = threading.Lock()
        # Drop on input: a drop on output would give the sender an error instead of silence.
        self._apply(
            "add table ip faults",
            "add chain ip faults marks { type filter hook output priority 0; }",
            "add chain ip faults drops { type filter hook input priority 0; }",
            *(
                f"add rule ip faults marks tcp dport {RPC_PORT} skgid {group_id(node)} ct mark set {node}"
                for node in self._nodes
            ),
        )

    @contextmanager
    def partition(self, side: tuple[int, ...]) -> Iterator[None]:
        """Drops all packets between `side` and the other nodes. Partitions may overlap."""
        with self._lock:
            self._sides.append(side)
            self._update_drops()
        try:
            yield
        finally:
            with self._lock:
                self._sides.remove(side)
                self._update_drops()

    def _update_drops(self) -> None:
        self._apply(
            "flush chain ip faults drops",
            *(
                f"add rule ip faults drops ct mark {source} ct original ip daddr {address(target)} drop"
                for source in self._nodes
                for target in self._nodes
                if any((source in side) != (target in side) for side in self._sides)
            ),
        )

    @staticmethod
    def _apply(*commands: str) -> None:
        subprocess.run(["nft", "--file", "-"], input="\n".join(commands) + "\n", text=True, check=True)
