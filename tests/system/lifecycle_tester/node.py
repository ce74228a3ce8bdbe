"""One node's process, directories and HTTP API."""

import json
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

from system_harness.client import Client, NoResponse, metric_values, query_path
from system_harness.ports import reserve_ports
from system_harness.server import Server
from system_harness.waiting import NotYet, retry

FIRST_PORT = 24000

# The cache is small, so that nearly all data is in TSM files. A test's settings continue the last section.
SETTINGS = """\
cache-snapshot-memory-size = "1m"
[engine]
cores = 1
memory = "1g"
"""


class RequestFailed(NotYet):
    """A request got an error, a warning or no response."""


class Exited(Exception):
    """A node exited before it was ready."""


class Node(Server):
    def __init__(self, root: Path, cpu: int) -> None:
        self._reservation, (http_port, rpc_port) = reserve_ports(FIRST_PORT, 2)
        super().__init__(root, http_port, rpc_port)
        self.name = root.name
        self.binary: Path | None = None
        self._cpu = cpu

    def start(self, binary: Path, join: str, settings: str) -> None:
        """Returns once the node is ready."""
        self.binary = binary
        self.write_config(join, SETTINGS + settings)
        # Earlier releases pin their core to the first CPU that they may use, the same for all nodes.
        self.spawn("taskset", "--cpu-list", str(self._cpu), binary)
        retry(self.check_ready)

    def check_ready(self) -> None:
        if not self.is_running():
            raise Exited(f"{self.name} has exited with {self.wait()}: {self.last_line()}")
        self.request("GET", "/ready")

    def stop(self) -> None:
        self.send(signal.SIGTERM)
        if code := self.wait():
            raise RuntimeError(f"{self.name} exited with {code} after SIGTERM")

    def request(self, method: str, path: str, body: str | None = None) -> str:
        try:
            status, text = Client(self.address).request(method, path, body)
        except NoResponse as error:
            raise RequestFailed(f"{self.name}: {error}") from None
        if status >= 300:
            raise RequestFailed(f"{self.name}: status {status}: {text.strip()}")
        return text

    def query(self, statement: str, database: str = "") -> list[Any]:
        """Returns the rows of one statement."""
        path = query_path(statement, db=database, epoch="ms")
        (result,) = json.loads(self.request("POST", path))["results"]
        warnings = [it["text"] for it in result.get("messages", []) if "has one replica" not in it["text"]]
        if problem := result.get("error") or warnings:
            raise RequestFailed(f"{self.name}: {statement}: {problem}")
        return [row for series in result.get("series", []) for row in series.get("values", [])]

    def feature_level(self) -> int:
        return int(json.loads(self.request("GET", "/cluster/status"))["feature_level"])

    def metric(self, name: str) -> int:
        (value,) = metric_values(self.request("GET", "/metrics"), name)
        return value

    def shard_bytes(self) -> int:
        """Measures the directory, so that a replica counts until its files are deleted."""
        total = 0
        for path in self.root.glob("data/data/*/*/*.tsm"):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total
