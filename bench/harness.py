"""Servers, test data and reporting for the Python benchmarks in this directory."""

import base64
import http.client
import json
import os
import random
import re
import subprocess
import sys
import time
import urllib.parse
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

# 2016-01-01, far enough in the past that all shard groups are historical.
START_SECONDS = 1451606400
# Random bytes per value. Base64 makes them 1,000 characters, which Snappy cannot compress.
VALUE_BYTES = 750
# Limits a response to about 25 MB.
SERIES_PER_QUERY = 25
WAIT_SECONDS_MAX = 1800
# The default duration of a shard group.
GROUP_SECONDS = 7 * 86_400


def report(part: str, name: str, value: object, goal: str = "") -> None:
    """Prints a result. A published one is a single number, and its name may be `ROW | COLUMN`."""
    print(f"{part}\t{name}\t{value}\tgoal: {goal}", flush=True)


def report_ratio(part: str, name: str, value: float, baseline: float, goal: str = "") -> None:
    report(part, f"{name} | Result", f"{value:.4f}")
    report(part, f"{name} | Baseline", f"{baseline:.4f}")
    report(part, f"{name} | Ratio", f"{value / baseline:.3f}", goal)


def log(message: str) -> None:
    print(time.strftime("%T"), message, file=sys.stderr, flush=True)


def wait_until(description: str, condition: Callable[[], bool], interval: float = 1) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {description}")
        time.sleep(interval)


def cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


class Node:
    """A server process with its directories. Its RPC port is its HTTP port plus 2."""

    process: subprocess.Popen[bytes]

    def __init__(self, binary: Path, directory: Path, port: int, join: str, cores: int = 1) -> None:
        self.binary, self.directory, self.port, self.join = binary, directory, port, join
        self.cores = cores
        # In bytes per second. 0 means no limit.
        self.move_rate = 0
        self.environment: dict[str, str] = {}
        # A command that runs the server, such as a profiler.
        self.launcher: list[str] = []
        self.rpc_address = f"127.0.0.1:{port + 2}"

    def start(self) -> None:
        settings = {
            "META_DIR": self.directory / "meta",
            "DATA_DIR": self.directory / "data",
            "DATA_WAL_DIR": self.directory / "wal",
            "HTTP_BIND_ADDRESS": f"127.0.0.1:{self.port}",
            "BIND_ADDRESS": self.rpc_address,
            "JOIN": self.join,
            "HTTP_LOG_ENABLED": "false",
            "ENGINE_CORES": self.cores,
            "NODES_MOVE_RATE": self.move_rate,
            "ENGINE_MEMORY": "1g",
            "DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION": "2s",
            "DATA_COMPACT_FULL_WRITE_COLD_DURATION": "5s",
        }
        environment = os.environ | {f"TIDEMARK_{key}": str(value) for key, value in settings.items()}
        environment |= self.environment
        self.directory.mkdir(parents=True, exist_ok=True)
        log_path = self.directory.with_suffix(".log")
        with log_path.open("ab") as output:
            command = [*self.launcher, str(self.binary), "run", "-config", "/dev/null"]
            self.process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)

        def is_ready() -> bool:
            if self.process.poll() is not None:
                sys.exit(f"the node on port {self.port} exited:\n{log_path.read_text()[-2000:]}")
            try:
                return self.request("/ready")[0] < 300
            except OSError:
                return False

        wait_until(f"the node on port {self.port} is ready", is_ready, 0.02)

    def kill(self) -> None:
        if hasattr(self, "process"):
            self.process.kill()
            self.process.wait()

    def request(self, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)
        try:
            connection.request("GET" if body is None else "POST", path, body)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def query(self, statement: str) -> list[dict[str, Any]]:
        """Returns the rows of all series, keyed by column name."""
        status, body = self.request(
            "/query?" + urllib.parse.urlencode({"db": "benchmark", "q": statement}), b""
        )
        if status != 200 or "error" in (result := json.loads(body)["results"][0]):
            sys.exit(f"{statement} failed with status {status}: {body[:500]!r}")
        return [
            dict(zip(series["columns"], row, strict=True))
            for series in result.get("series", [])
            for row in series.get("values", [])
        ]

    def write(self, lines: list[str]) -> None:
        """Writes to all replicas, and retries while the cluster is overloaded."""

        def is_stored() -> bool:
            status, body = self.request(
                "/write?db=benchmark&precision=s&consistency=all", "\n".join(lines).encode()
            )
            if status not in (204, 503):
                sys.exit(f"a write failed with status {status}: {body[:500]!r}")
            if status == 503:
                log(f"retrying a write: {body[:200]!r}")
            return status == 204

        wait_until("a write succeeds", is_stored)

    def metric(self, name: str) -> float:
        text = self.request("/metrics")[1].decode()
        values = re.findall(rf"^tidemark_{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)
        if not values:
            sys.exit(f"the server has no metric tidemark_{name}")
        return sum(map(float, values))

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.process.pid)

    def written_bytes(self) -> int:
        counters = dict(
            line.split(": ") for line in Path(f"/proc/{self.process.pid}/io").read_text().splitlines()
        )
        return int(counters["write_bytes"])


def is_fully_replicated(node: Node) -> bool:
    return all(row["state"] == "up" for row in node.query("SHOW SERVERS")) and all(
        row["current"] == row["wanted"] for row in node.query("SHOW REPLICATION")
    )


def wait_until_settled(nodes: list[Node]) -> None:
    for node in nodes:
        for name in ("cache_rows", "compactions"):

            def is_zero(node: Node = node, name: str = name) -> bool:
                return node.metric(name) == 0

            wait_until(f"{name} is 0 on port {node.port}", is_zero)
    wait_until("the cluster is fully replicated", lambda: all(map(is_fully_replicated, nodes)))


def wait_until_idle(nodes: list[Node], seconds: float) -> None:
    """Waits for an interval without disk writes, because background work on cold shards outlasts the load."""

    def is_idle() -> bool:
        before = [node.written_bytes() for node in nodes]
        time.sleep(seconds)
        return before == [node.written_bytes() for node in nodes]

    wait_until("the nodes stop writing to disk", is_idle, 0)


def fill_strings(node: Node, megabytes: int, hours: range) -> tuple[int, int]:
    """Writes series of 1 MB each, spread over `hours`. Returns the number of values and the sum of their CRCs."""
    generator, count, checksum = random.Random(hours.start), 0, 0
    first = START_SECONDS + hours.start * 3600
    for series in range(megabytes):
        values = [base64.b64encode(generator.randbytes(VALUE_BYTES)) for _ in range(1000)]
        step = len(hours) * 3600 // len(values)
        node.write([f'm,s={series} value="{v.decode()}" {first + n * step}' for n, v in enumerate(values)])
        count += len(values)
        checksum += sum(map(zlib.crc32, values))
    return count, checksum


def read_strings(node: Node, megabytes: int) -> tuple[int, int]:
    """Returns the number of stored values and the sum of their CRCs."""
    count, checksum = 0, 0
    for first in range(0, megabytes, SERIES_PER_QUERY):
        condition = " OR ".join(f"s = '{series}'" for series in range(first, first + SERIES_PER_QUERY))
        rows = node.query(f"SELECT value FROM m WHERE {condition} GROUP BY s")
        count += len(rows)
        checksum += sum(zlib.crc32(row["value"].encode()) for row in rows)
    return count, checksum
