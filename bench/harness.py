"""Servers, test data and reporting for the Python benchmarks in this directory."""

import base64
import os
import random
import signal
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

# The benchmarks are run by their paths, without PYTHONPATH. Import this module before `system_harness`.
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests" / "system"))

from system_harness.client import (
    Client,
    NoResponse,
    first_result,
    metric_values,
    named_rows,
    query_path,
)
from system_harness.server import Server
from system_harness.waiting import wait_for

# 2016-01-01, far enough in the past that all shard groups are historical.
START_SECONDS = 1451606400
# Random bytes per value. Base64 makes them 1,000 characters, which Snappy cannot compress.
VALUE_BYTES = 750
# Limits a response to about 25 MB.
SERIES_PER_QUERY = 25
WAIT_SECONDS_MAX = 1800
# The default duration of a shard group.
GROUP_SECONDS = 7 * 86_400
# Not inherited, with any prefix, because they could point a server at other data.
LOCATION_VARIABLES = ("META_DIR", "DATA_DIR", "DATA_WAL_DIR", "BIND_ADDRESS", "HTTP_BIND_ADDRESS")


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
    try:
        wait_for(description, condition, WAIT_SECONDS_MAX, interval)
    except TimeoutError:
        sys.exit(f"timed out waiting until {description}")


def cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def written_bytes(pid: int) -> int:
    """Returns the bytes that all threads of the process have sent to the disk."""
    lines = Path(f"/proc/{pid}/io").read_text("utf-8").splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


class MeasuredServer(Server):
    """A tidemarkd or an influxd, which inherits the environment and may reuse an existing directory.

    The configuration and the log are beside the directory, so that they do not count as data.
    """

    def __init__(self, root: Path, port: int, rpc_port: int, settings: str = "") -> None:
        super().__init__(root.absolute(), port, rpc_port, exist_ok=True)
        self.config, self.log_path = root.with_suffix(".conf"), root.with_suffix(".log")
        self.port = port
        self.environment: dict[str, str] = {}
        # Unlike Tidemark, influxd monitors itself and reports its usage by default.
        settings = f'wal-dir = "{self.root}/wal"\n{settings}\n[monitor]\nstore-enabled = false\n'
        self.write_config("", settings, top_level="reporting-disabled = true\n")

    def process_environment(self) -> dict[str, str]:
        names = (name for name in os.environ if name.partition("_")[2] not in LOCATION_VARIABLES)
        return {name: os.environ[name] for name in names} | self.environment

    def stop(self) -> int | None:
        """Shuts the server down gracefully, and returns its exit status."""
        self.send(signal.SIGTERM)
        return self.wait(WAIT_SECONDS_MAX)

    def request(self, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        return Client(self.address).exchange("GET" if body is None else "POST", path, body)

    def written_bytes(self) -> int:
        return written_bytes(self.pid)


class Node(MeasuredServer):
    """A tidemarkd with short cold durations. Its RPC port is its HTTP port plus 2."""

    def __init__(self, binary: Path, root: Path, port: int, join: str, cores: int = 1) -> None:
        super().__init__(root, port, port + 2)
        self.binary, self.join, self.cores = binary, join, cores
        # In bytes per second. 0 means no limit.
        self.move_rate = 0
        # A command that runs the server, such as a profiler.
        self.launcher: list[str] = []

    def process_environment(self) -> dict[str, str]:
        settings = {
            "JOIN": self.join,
            "HTTP_LOG_ENABLED": "false",
            "ENGINE_CORES": self.cores,
            "NODES_MOVE_RATE": self.move_rate,
            "ENGINE_MEMORY": "1g",
            "DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION": "2s",
            "DATA_COMPACT_FULL_WRITE_COLD_DURATION": "5s",
        }
        defaults = {f"TIDEMARK_{key}": str(value) for key, value in settings.items()}
        return super().process_environment() | defaults | self.environment

    def start(self) -> None:
        self.spawn(*self.launcher, self.binary)

        def is_ready() -> bool:
            if not self.is_running():
                sys.exit(f"the node on port {self.port} exited:\n{self.output()[-2000:]}")
            try:
                return self.request("/ready")[0] < 300
            except NoResponse:
                return False

        wait_until(f"the node on port {self.port} is ready", is_ready, 0.02)

    def query(self, statement: str) -> list[dict[str, Any]]:
        """Returns the rows of all series, keyed by column name."""
        status, body = self.request(query_path(statement, db="benchmark"), b"")
        if status != 200 or "error" in (result := first_result(body.decode())):
            sys.exit(f"{statement} failed with status {status}: {body[:500]!r}")
        return named_rows(result)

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
        values = metric_values(self.request("/metrics")[1].decode(), name)
        if not values:
            sys.exit(f"the server has no metric tidemark_{name}")
        return float(sum(values))

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.pid)


@contextmanager
def started(nodes: list[Node]) -> Iterator[None]:
    """Starts the nodes and waits until all are voters. Kills them afterwards, with any that were appended."""
    try:
        for node in nodes:
            node.start()
        if len(nodes) > 1:
            wait_until("all nodes are voters", lambda: nodes[0].metric("meta_voters") == len(nodes), 0.2)
        yield
    finally:
        for node in nodes:
            node.kill()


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
