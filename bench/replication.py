#!/usr/bin/env python3
"""Measures the cost of replication on three single-core nodes.

rest     CPU, disk writes and traffic of an idle cluster with many shard groups, versus one with ten
rebuild  the time to rebuild a node that lost its data and WAL directories, versus `tidemarkd backup`

Prints one line per result in the format of scripts/measure, and progress to standard error.
"""

import argparse
import base64
import http.client
import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
import urllib.parse
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# 2016-01-01, far enough in the past that all shard groups are historical.
START_SECONDS = 1451606400
BASELINE_GROUPS = 10
# Enough series that every shard of a group receives a point.
REST_SERIES = 16
# A request creates its groups one at a time, whereas concurrent requests share Raft commits.
REST_WRITERS = 64
# A query's time grows with the square of the shard groups that it reads.
GROUPS_PER_QUERY = 250
REBUILD_GROUPS = 4
REBUILD_ROUNDS = 3
# Random bytes per value. Base64 makes them 1,000 characters, which Snappy cannot compress.
VALUE_BYTES = 750
# Limits a response to about 25 MB.
SERIES_PER_QUERY = 25
WAIT_SECONDS_MAX = 1800


def report(part: str, name: str, value: object, goal: str = "") -> None:
    print(f"{part}\t{name}\t{value}\tgoal: {goal}", flush=True)


def log(message: str) -> None:
    print(time.strftime("%T"), message, file=sys.stderr, flush=True)


def wait_until(description: str, condition: Callable[[], bool], interval: float = 1) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {description}")
        time.sleep(interval)


class Node:
    """A server process with its directories. Its RPC port is its HTTP port plus 2."""

    process: subprocess.Popen[bytes]

    def __init__(self, binary: Path, directory: Path, port: int, join: str) -> None:
        self.binary, self.directory, self.port, self.join = binary, directory, port, join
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
            "ENGINE_CORES": 1,
            "ENGINE_MEMORY": "1g",
            "DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION": "2s",
            "DATA_COMPACT_FULL_WRITE_COLD_DURATION": "5s",
        }
        environment = os.environ | {f"TIDEMARK_{key}": str(value) for key, value in settings.items()}
        self.directory.mkdir(parents=True, exist_ok=True)
        log_path = self.directory.with_suffix(".log")
        with log_path.open("ab") as output:
            command = [str(self.binary), "run", "-config", "/dev/null"]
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
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def written_bytes(self) -> int:
        counters = dict(
            line.split(": ") for line in Path(f"/proc/{self.process.pid}/io").read_text().splitlines()
        )
        return int(counters["write_bytes"])


@contextmanager
def cluster(binary: Path, directory: Path, port: int, replicas: int) -> Iterator[list[Node]]:
    """Runs three nodes with an empty database of one-hour shard groups, and deletes their files afterwards."""
    directory.mkdir(parents=True)
    first = Node(binary, directory / "0", port, "")
    nodes = [first] + [Node(binary, directory / str(n), port + 10 * n, first.rpc_address) for n in (1, 2)]
    try:
        for node in nodes:
            node.start()
        wait_until("all nodes are voters", lambda: first.metric("meta_voters") == len(nodes), 0.2)
        first.query(f"CREATE DATABASE benchmark WITH REPLICATION {replicas} SHARD DURATION 1h")
        yield nodes
    finally:
        for node in nodes:
            node.kill()
        shutil.rmtree(directory)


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


def traffic_by_socket(nodes: list[Node]) -> dict[tuple[str, ...], int]:
    """Returns the TCP payload bytes, in both directions, of each connection to an RPC port."""
    ports = " or ".join(f"src {node.rpc_address}" for node in nodes)
    command = [
        "ss",
        "--tcp",
        "--info",
        "--numeric",
        "--no-header",
        "--oneline",
        "state",
        "established",
        ports,
    ]
    return {
        tuple(line.split()[2:4]): sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", line)))
        for line in subprocess.check_output(command, text=True).splitlines()
    }


@dataclass
class Usage:
    """The counters of a cluster at one time."""

    time: float
    cpu_seconds: list[float]
    written_bytes: list[int]
    traffic: dict[tuple[str, ...], int]

    @staticmethod
    def of(nodes: list[Node], previous: "Usage | None" = None) -> "Usage":
        """Connections that have closed since `previous` keep their last counts."""
        cpu, written = [node.cpu_seconds() for node in nodes], [node.written_bytes() for node in nodes]
        traffic = (previous.traffic if previous else {}) | traffic_by_socket(nodes)
        return Usage(time.monotonic(), cpu, written, traffic)


def report_usage(groups: int, before: Usage, after: Usage) -> float:
    """Reports the usage between two samples. Returns the traffic in bytes per second."""
    seconds = after.time - before.time
    cpu = [
        f"{(b - a) * 100 / seconds:.2f}" for a, b in zip(before.cpu_seconds, after.cpu_seconds, strict=True)
    ]
    written = [str(b - a) for a, b in zip(before.written_bytes, after.written_bytes, strict=True)]
    report("rest", f"{groups} shard groups, CPU percent of each node", ", ".join(cpu), "each below 1")
    report("rest", f"{groups} shard groups, bytes written to disk by each node", ", ".join(written), "each 0")
    traffic = (sum(after.traffic.values()) - sum(before.traffic.values())) / seconds
    report("rest", f"{groups} shard groups, bytes per second between nodes", round(traffic))
    return traffic


def fill_groups(nodes: list[Node], groups: int) -> None:
    begun = time.monotonic()

    def write_group(hour: int) -> None:
        nodes[0].write(
            [f"m,s={series} value=1 {START_SECONDS + hour * 3600}" for series in range(REST_SERIES)]
        )

    with ThreadPoolExecutor(REST_WRITERS) as writers:
        for written, _ in enumerate(writers.map(write_group, range(groups)), 1):
            if written % 1000 == 0:
                log(f"wrote {written} shard groups in {time.monotonic() - begun:.0f} s")
    wait_until_settled(nodes)
    log(f"{groups} shard groups settled after {time.monotonic() - begun:.0f} s")
    count = 0
    for hour in range(0, groups, GROUPS_PER_QUERY):
        start, end = (START_SECONDS + 3600 * at for at in (hour, hour + GROUPS_PER_QUERY))
        rows = nodes[0].query(f"SELECT count(value) FROM m WHERE time >= {start}s AND time < {end}s")
        count += sum(row["count"] for row in rows)
    if count != groups * REST_SERIES:
        sys.exit(f"found {count} of {groups * REST_SERIES} points")


def rest(options: argparse.Namespace) -> None:
    """Measures both clusters over the same interval, during which neither receives a request."""
    with (
        cluster(options.binary, options.directory / "few", options.port, replicas=2) as few,
        cluster(options.binary, options.directory / "many", options.port + 30, replicas=2) as many,
    ):
        fill_groups(few, BASELINE_GROUPS)
        fill_groups(many, options.groups)
        wait_until_idle(few + many, options.settle)
        few_before, many_before = Usage.of(few), Usage.of(many)
        few_after, many_after = few_before, many_before
        # Sample every second, because a connection's counters disappear when it closes.
        while many_after.time < many_before.time + options.seconds:
            time.sleep(1)
            few_after, many_after = Usage.of(few, few_after), Usage.of(many, many_after)
        baseline = report_usage(BASELINE_GROUPS, few_before, few_after)
        traffic = report_usage(options.groups, many_before, many_after)
        name = f"traffic ratio, {options.groups} shard groups to {BASELINE_GROUPS}"
        report("rest", name, f"{traffic / baseline:.2f}", "at most 1")


def fill_strings(node: Node, megabytes: int) -> tuple[int, int]:
    """Writes series of 1 MB each. Returns the number of values and the sum of their CRCs."""
    generator, count, checksum = random.Random(1), 0, 0
    for series in range(megabytes):
        values = [base64.b64encode(generator.randbytes(VALUE_BYTES)) for _ in range(1000)]
        step = REBUILD_GROUPS * 3600 // len(values)
        node.write(
            [f'm,s={series} value="{v.decode()}" {START_SECONDS + n * step}' for n, v in enumerate(values)]
        )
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


def time_backup(node: Node, directory: Path) -> float:
    begun = time.monotonic()
    command = [str(node.binary), "backup", "-host", f"127.0.0.1:{node.port}", str(directory)]
    subprocess.run(command, check=True, stdout=sys.stderr, timeout=WAIT_SECONDS_MAX)
    seconds = time.monotonic() - begun
    shutil.rmtree(directory)
    return seconds


def time_rebuild(node: Node) -> float:
    """Returns the seconds from starting the node without its data until its replicas are current."""
    node.kill()
    for name in ("data", "wal"):
        shutil.rmtree(node.directory / name)
    os.sync()
    begun = time.monotonic()
    node.start()
    log(f"the empty node was ready after {time.monotonic() - begun:.2f} s")
    wait_until("the node is rebuilt", lambda: is_fully_replicated(node), 0.05)
    return time.monotonic() - begun


def rebuild(options: argparse.Namespace) -> None:
    """Uses three replicas, so that a rebuild and a backup both copy every shard once."""
    with cluster(options.binary, options.directory / "rebuild", options.port, replicas=3) as nodes:
        *peers, lost = nodes
        expected = fill_strings(peers[0], options.megabytes)
        time.sleep(options.settle)
        backups, rebuilds = [], []
        for _ in range(REBUILD_ROUNDS):
            wait_until_settled(nodes)
            backups.append(time_backup(peers[0], options.directory / "rebuild" / "backup"))
            rebuilds.append(time_rebuild(lost))
            # Without its peers, the node can answer only from its own replicas.
            for peer in peers:
                peer.kill()
            found = read_strings(lost, options.megabytes)
            if found != expected:
                sys.exit(f"the rebuilt node has (values, checksum) {found}, but {expected} were written")
            for peer in peers:
                peer.start()
            log(f"backup {backups[-1]:.2f} s, rebuild {rebuilds[-1]:.2f} s")
        backup, rebuilt = statistics.median(backups), statistics.median(rebuilds)
        report("rebuild", "MB of TSM files on the rebuilt node", round(lost.metric("tsm_bytes") / 1e6))
        report("rebuild", "values verified after each rebuild", found[0], str(expected[0]))
        report(
            "rebuild", f"seconds, median of {REBUILD_ROUNDS}: backup, rebuild", f"{backup:.2f}, {rebuilt:.2f}"
        )
        report("rebuild", "speed ratio, rebuild to backup", f"{backup / rebuilt:.2f}", "at least 0.5")


def main() -> None:
    parts = {"rest": rest, "rebuild": rebuild}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=parts)
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("directory", type=Path, help="where to create the nodes' directories")
    parser.add_argument("--port", type=int, required=True, help="the first of 60 loopback ports")
    parser.add_argument("--settle", type=float, default=60, help="idle seconds between loading and measuring")
    parser.add_argument("--groups", type=int, default=10000, help="rest: the number of shard groups")
    parser.add_argument("--seconds", type=float, default=60, help="rest: the length of the measurement")
    parser.add_argument("--megabytes", type=int, default=500, help="rebuild: the size of the data")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    parts[options.part](options)


if __name__ == "__main__":
    main()
