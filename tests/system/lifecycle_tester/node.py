"""One node's process, directories and HTTP API."""

import http.client
import json
import re
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from backup_tester.cluster import TIMEOUT, NotYet, reserve_ports, retry

FIRST_PORT = 24000

# The cache is small, so that nearly all data is in TSM files. `settings` continues the last section.
CONFIG = """\
bind-address = "{rpc_address}"
join = "{join}"
[meta]
dir = "{root}/meta"
[data]
dir = "{root}/data"
cache-snapshot-memory-size = "1m"
[http]
bind-address = "{address}"
log-enabled = false
[engine]
cores = 1
memory = "1g"
{settings}
"""


class RequestFailed(NotYet):
    """A request got an error, a warning or no response."""


class Exited(Exception):
    """A node exited before it was ready."""


class Node:
    def __init__(self, root: Path, cpu: int) -> None:
        self.root = root
        self.name = root.name
        self.binary: Path | None = None
        self._cpu = cpu
        self._reservation = reserve_ports(FIRST_PORT)
        port = self._reservation.getsockname()[1]
        self.address, self.rpc_address = f"127.0.0.1:{port + 1}", f"127.0.0.1:{port + 2}"
        self._process: subprocess.Popen[bytes] | None = None
        root.mkdir()

    @property
    def pid(self) -> int:
        assert self._process
        return self._process.pid

    def start(self, binary: Path, join: str, settings: str) -> None:
        """Returns once the node is ready."""
        self.binary = binary
        config = self.root / "tidemark.conf"
        addresses = {"address": self.address, "rpc_address": self.rpc_address, "join": join}
        config.write_text(CONFIG.format(root=self.root, settings=settings, **addresses))
        # Earlier releases pin their core to the first CPU that they may use, the same for all nodes.
        command = ["taskset", "--cpu-list", str(self._cpu), str(binary), "run", "-config", str(config)]
        with (self.root / "log").open("ab") as log:
            # An inherited TIDEMARK_ or INFLUXDB_ variable could point the server at other directories.
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={}
            )
        retry(self.check_ready)

    def check_ready(self) -> None:
        if self._process and self._process.poll() is not None:
            last_line = (self.root / "log").read_text().strip().rpartition("\n")[2]
            raise Exited(f"{self.name} has exited with {self._process.returncode}: {last_line}")
        self.request("GET", "/ready")

    def stop(self) -> None:
        assert self._process
        self._process.terminate()
        if code := self._process.wait(TIMEOUT):
            raise RuntimeError(f"{self.name} exited with {code} after SIGTERM")

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def request(self, method: str, path: str, body: bytes | None = None) -> str:
        try:
            with closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT)) as connection:
                connection.request(method, path, body)
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise RequestFailed(f"{self.name}: {error!r}") from None
        if response.status >= 300:
            raise RequestFailed(f"{self.name}: status {response.status}: {text.strip()}")
        return text

    def query(self, statement: str, database: str = "") -> list[Any]:
        """Returns the rows of one statement."""
        path = "/query?" + urlencode({"db": database, "epoch": "ms", "q": statement})
        (result,) = json.loads(self.request("POST", path))["results"]
        warnings = [it["text"] for it in result.get("messages", []) if "has one replica" not in it["text"]]
        if problem := result.get("error") or warnings:
            raise RequestFailed(f"{self.name}: {statement}: {problem}")
        return [row for series in result.get("series", []) for row in series.get("values", [])]

    def feature_level(self) -> int:
        return int(json.loads(self.request("GET", "/cluster/status"))["feature_level"])

    def metric(self, name: str) -> int:
        pattern = rf"^tidemark_{name}(?:{{.*}})? (\d+)$"
        (value,) = re.findall(pattern, self.request("GET", "/metrics"), re.MULTILINE)
        return int(value)

    def shard_bytes(self) -> int:
        """Measures the directory, so that a replica counts until its files are deleted."""
        total = 0
        for path in self.root.glob("data/data/*/*/*.tsm"):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total
