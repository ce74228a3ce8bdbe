"""One node's process and directories. Everything is under a directory that the tester created."""

import os
import shutil
import signal
import subprocess
import threading
from pathlib import Path

from .network import HTTP_PORT, RPC_PORT, address, group_id
from .plan import DIRECTORIES

# In seconds.
EXIT_TIMEOUT = 60

# The caches are small, so that short runs also write and compact TSM files.
CONFIG = """\
bind-address = "{address}:{rpc_port}"
join = "{join}"
[meta]
dir = "{root}/meta"
[data]
dir = "{root}/data"
wal-dir = "{root}/wal"
cache-snapshot-memory-size = "64k"
cache-snapshot-write-cold-duration = "2s"
[engine]
cores = 1
memory = "128m"
[http]
bind-address = "{address}:{http_port}"
log-enabled = false
"""


class Node:
    def __init__(self, binary: Path, run_directory: Path, number: int) -> None:
        self.number = number
        self.root = run_directory / f"node{number}"
        # Held for the whole of a fault, so that two faults never control one process.
        self.lock = threading.Lock()
        # Whether the tester has damaged a directory or removed the node since the last recovery.
        self.is_damaged = False
        self._binary = binary
        self._config = self.root / "tidemark.conf"
        self._log = self.root / "log"
        self._log_start = 0
        self._process: subprocess.Popen[bytes] | None = None
        self.root.mkdir()

    def configure(self, peers: list[int]) -> None:
        join = ",".join(f"{address(peer)}:{RPC_PORT}" for peer in peers)
        self._config.write_text(
            CONFIG.format(
                address=address(self.number),
                rpc_port=RPC_PORT,
                http_port=HTTP_PORT,
                join=join,
                root=self.root,
            )
        )

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._log_start = log.tell()
            self._process = subprocess.Popen(
                [self._binary, "run", "-config", self._config],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # An inherited TIDEMARK_ or INFLUXDB_ variable could point the server at other directories.
                env={},
                group=group_id(self.number),
            )

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def send(self, number: signal.Signals) -> None:
        if self._process:
            self._process.send_signal(number)

    def pause(self) -> None:
        """Returns once the process has stopped or exited."""
        self.send(signal.SIGSTOP)
        if self._process and self.is_running():
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def kill(self) -> None:
        self.send(signal.SIGKILL)
        self.wait()

    def wait(self) -> None:
        if self._process:
            self._process.wait(EXIT_TIMEOUT)

    def output(self) -> str:
        """Returns what the latest process logged."""
        return self._log.read_bytes()[self._log_start :].decode(errors="replace")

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
            [self._binary, "inspect", command, "-config", self._config, *arguments],
            env={"TMPDIR": str(self.root)},
            capture_output=True,
            text=True,
            check=False,
        )
