"""One node's process and directories. Everything is under a directory that the tester created."""

import os
import shutil
import signal
import subprocess
import threading
from pathlib import Path

from system_harness.server import Server

from .network import HTTP_PORT, RPC_PORT, address, group_id
from .plan import DIRECTORIES

# The caches are small, so that short runs also write and compact TSM files.
SETTINGS = """\
wal-dir = "{root}/wal"
cache-snapshot-memory-size = "64k"
cache-snapshot-write-cold-duration = "2s"
[engine]
cores = 1
memory = "128m"
"""


class Node(Server):
    def __init__(self, binary: Path, run_directory: Path, number: int) -> None:
        super().__init__(run_directory / f"node{number}", HTTP_PORT, RPC_PORT, address(number))
        self.number = number
        # Held for the whole of a fault, so that two faults never control one process.
        self.lock = threading.Lock()
        # Whether the tester has damaged a directory or removed the node since the last recovery.
        self.is_damaged = False
        self._binary = binary

    def configure(self, peers: list[int]) -> None:
        join = ",".join(f"{address(peer)}:{RPC_PORT}" for peer in peers)
        self.write_config(join, SETTINGS.format(root=self.root))

    def start(self) -> None:
        self.spawn(self._binary, group=group_id(self.number))

    def pause(self) -> None:
        """Returns once the process has stopped or exited."""
        self.send(signal.SIGSTOP)
        if self.is_running():
            os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def wipe(self, directory: str) -> None:
        path = self.root / directory
        if path.exists():
            shutil.rmtree(path)
            path.mkdir()

    def take_snapshot(self) -> None:
        self.wipe("snapshot")
        for name in DIRECTORIES:
            shutil.copytree(self.root / name, self.root / "snapshot" / name, symlinks=True)

    def roll_back(self, directory: str) -> None:
        shutil.rmtree(self.root / directory)
        (self.root / "snapshot" / directory).rename(self.root / directory)

    def shard_directories(self) -> dict[int, Path]:
        try:
            return {int(path.name): path for path in self.root.glob("data/data/*/*") if path.name.isdigit()}
        except FileNotFoundError:
            return {}

    def inspect(self, command: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self._binary, "inspect", command, "-config", self.config, *arguments],
            env={"TMPDIR": str(self.root)},
            capture_output=True,
            text=True,
            check=False,
        )
