"""Counts what the same load costs on 2, 16 and 64 cores. The machine need not have that many CPUs.

quiet         syncs, bytes, files, messages and sockets of a quiet database on one node
cluster       the same on three nodes
instructions  instructions per value and per short query of a quiet database, under callgrind and epoll
bulk          the busiest core's share of a load into an empty database, and its cost versus --baseline
idle          CPU time of the largest node without requests, alone and in a cluster
narrow        what one shard sustains with the per-core pools of the largest node
"""

import argparse
import json
import random
import re
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import (
    GROUP_SECONDS,
    Node,
    is_fully_replicated,
    log,
    report,
    started,
    wait_until,
)
from system_harness.client import Client

HOSTS = 100
FIELDS = 5
CONNECTIONS = 4
REQUESTS = 400
# A multiple of the intervals of all frequent background tasks.
IDLE_SECONDS = 10
# Lets the first group be written to files and compacted.
SETTLE_SECONDS = 15
SHORT_QUERY = "SELECT max(f0) FROM cpu WHERE host = 'h7' AND time >= {start}s AND time < {end}s GROUP BY time(1m)"
SCHEMA_STATEMENT = "SHOW TAG VALUES FROM cpu WITH KEY = host WHERE time >= {start}s"
CPU_RESULT = "cpu_s_per_million_values"
RATE_RESULT = "values_per_second"
# These may at most double from the fewest cores to the most.
FLAT_FIGURES = (
    "WAL syncs per write",
    "disk bytes per write",
    "files per group",
    "instructions per value",
    "instructions per short query",
)
# These depend on the machine's other load.
TIMED_FIGURES = ("CPU", "context switches")
TITLES = {"quiet": "One node", "cluster": "Three nodes", "instructions": "One node", "bulk": "Bulk load"}

Figures = dict[str, float]


@contextmanager
def running(
    options: argparse.Namespace, cores: int, settings: dict[str, str], count: int = 1, profile: bool = False
) -> Iterator[list[Node]]:
    """Starts `count` empty nodes with default settings, apart from their size and `settings`."""
    with tempfile.TemporaryDirectory(prefix="tidemark-scaling.") as directory:
        nodes: list[Node] = []
        for number in range(count):
            join = nodes[0].rpc_address if nodes else ""
            node = Node(options.tidemarkd, Path(directory, str(number)), options.port + 10 * number, join, cores)
            defaults = {
                "ENGINE_MEMORY": f"{cores * options.core_mib}m",
                "ENGINE_IO": options.io,
                # Only pinned cores spin, which would distort the comparison.
                "ENGINE_PIN_CORES": "never",
                "DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION": "10m",
                "DATA_COMPACT_FULL_WRITE_COLD_DURATION": "4h",
            }
            node.environment = {f"TIDEMARK_{key}": value for key, value in (defaults | settings).items()}
            if profile:
                node.launcher = ["valgrind", "--tool=callgrind", "--instr-atstart=no", "--max-threads=2000"]
                node.launcher.append(f"--callgrind-out-file={node.root}/profile")
            nodes.append(node)
        with started(nodes):
            yield nodes


class QuietDatabase:
    """A database in its second shard group, with a few clients that take turns."""

    def __init__(self, nodes: list[Node]) -> None:
        self.node, self.values, self.sent = nodes[0], random.Random(1), 0
        self.connections = [Client(self.node.address, keep_alive=True) for _ in range(CONNECTIONS)]
        self.node.query(f"CREATE DATABASE benchmark WITH REPLICATION {len(nodes)}")
        # The start of the day, so that no write crosses into another group.
        self.start = int(time.time()) // 86_400 * 86_400
        # These create the groups, and retry while a new cluster is busy.
        for age in (GROUP_SECONDS, 0):
            self.node.write(self.lines(age))
            self.sent += 1
        for request in (self.write, self.query, self.list_schema):
            repeat(request, 2 * CONNECTIONS)
        wait_until("the cluster is fully replicated", lambda: is_fully_replicated(self.node))

    def post(self, path: str, body: str) -> None:
        self.sent += 1
        connection = self.connections[self.sent % CONNECTIONS]

        def is_served() -> bool:
            status, text = connection.exchange("POST", path, body.encode())
            if status == 503:
                log(f"retrying a request: {text[:200]!r}")
            elif status != 204 and b'"values"' not in text:
                sys.exit(f"{path} failed with status {status}: {text[:500]!r}")
            return status != 503

        wait_until("a request succeeds", is_served, 0.1)

    def lines(self, age: int = 0) -> list[str]:
        """Returns about 7 kB."""
        fields = ",".join(f"f{field}={self.values.uniform(10, 99):.3f}" for field in range(FIELDS))
        return [f"cpu,host=h{host} {fields} {self.start + self.sent - age}" for host in range(HOSTS)]

    def write(self) -> None:
        self.post("/write?db=benchmark&precision=s&consistency=all", "\n".join(self.lines()))

    def query(self, statement: str = SHORT_QUERY) -> None:
        text = statement.format(start=self.start, end=self.start + 3600)
        self.post("/query?db=benchmark&q=" + urllib.parse.quote(text), "")

    def list_schema(self) -> None:
        self.query(SCHEMA_STATEMENT)


def repeat(request: Callable[[], None], times: int) -> None:
    for _ in range(times):
        request()


def thread_counters(nodes: list[Node]) -> Figures:
    totals = dict.fromkeys(("CPU µs", "CPU µs of core 0", "context switches"), 0.0)
    for node in nodes:
        for task in Path(f"/proc/{node.pid}/task").iterdir():
            try:
                name, (cpu_ns, _, switches) = (task / "comm").read_text(), (task / "schedstat").read_text().split()
            except OSError:
                continue  # The thread has exited.
            totals["CPU µs"] += int(cpu_ns) / 1000
            totals["CPU µs of core 0"] += int(cpu_ns) / 1000 if re.match(r"core-0\b", name) else 0
            totals["context switches"] += int(switches)
    return totals


def rpc_sockets(nodes: list[Node]) -> str:
    """Lists the connections between the nodes, each on one line with its statistics."""
    ports = " or ".join(f"dst {node.rpc_address}" for node in nodes)
    return subprocess.check_output(["ss", "-HOtin", "state", "established", ports], text=True)


def server_counters(nodes: list[Node]) -> Figures:
    return {
        "WAL syncs": sum(node.metric("wal_writes_total") for node in nodes),
        "cross-core requests": sum(node.metric("(?:mailbox_requests|cross_core_scans)_total") for node in nodes),
        "disk bytes": sum(node.written_bytes() for node in nodes),
        "packets between nodes": sum(map(int, re.findall(r"data_segs_\w+:(\d+)", rpc_sockets(nodes)))),
    }


def cost(nodes: list[Node], work: Callable[[], None]) -> Figures:
    """Returns the growth of all counters during `work`, including background tasks."""
    before = server_counters(nodes) | thread_counters(nodes)
    work()
    after = thread_counters(nodes) | server_counters(nodes)
    return {name: after[name] - before[name] for name in before}


def quiet(options: argparse.Namespace, cores: int, count: int = 1) -> Figures:
    with running(options, cores, {"ENGINE_SHARDS_PER_NODE": options.shards_per_node}, count) as nodes:
        database, figures = QuietDatabase(nodes), {}
        # Reading the metrics sends requests to every core.
        overhead = min(cost(nodes, lambda: None)["cross-core requests"] for _ in range(3))

        def measure(unit: str, request: Callable[[], None], times: int) -> None:
            total = cost(nodes, lambda: repeat(request, times))
            total["cross-core requests"] -= overhead
            figures.update({f"{name} per {unit}": value / times for name, value in total.items()})

        time.sleep(SETTLE_SECONDS)
        measure("write", database.write, REQUESTS)
        measure("short query", database.query, REQUESTS)
        measure("schema statement", database.list_schema, REQUESTS)
        figures["connections between nodes"] = len(rpc_sockets(nodes).splitlines())
        figures["descriptors of a node"] = len(list(Path(f"/proc/{nodes[0].pid}/fd").iterdir()))
        shards = nodes[0].query("SHOW SHARDS")
        group = sorted({shard["shard_group"] for shard in shards})[1]
        figures["shards per group"] = sum(shard["shard_group"] == group for shard in shards)
        # A graceful shutdown writes the caches to files.
        nodes[0].stop()
        paths = (nodes[0].root / "data" / "data" / str(group)).rglob("*")
        figures["files per group"] = sum(path.is_file() for path in paths)
        return figures


def cluster(options: argparse.Namespace, cores: int) -> Figures:
    return quiet(options, cores, 3)


def idle(options: argparse.Namespace) -> None:
    cores = max(options.cores)
    for count, title in ((1, "one node"), (3, "three nodes")):
        with running(options, cores, {}, count) as nodes:
            QuietDatabase(nodes)
            time.sleep(SETTLE_SECONDS)
            total = cost(nodes, lambda: time.sleep(IDLE_SECONDS))
            name, seconds = f"Idle, {title} of {cores} cores", IDLE_SECONDS * count
            report("scaling", f"{name}: percent of one CPU per node", f"{total['CPU µs'] / 1e4 / seconds:.2f}")


def instructions(options: argparse.Namespace, cores: int) -> Figures:
    settings = {"ENGINE_IO": "epoll", "ENGINE_SHARDS_PER_NODE": options.shards_per_node}
    with running(options, cores, settings, profile=True) as nodes:
        database, node = QuietDatabase(nodes), nodes[0]

        def control(command: str) -> None:
            subprocess.run(["callgrind_control", command, str(node.pid)], check=True, capture_output=True)

        def count(request: Callable[[], None]) -> float:
            control("--zero")
            repeat(request, REQUESTS // 2)
            control("--dump")
            profile = max(node.root.glob("profile.*")).read_text()
            return int(re.findall(r"^totals: (\d+)", profile, re.MULTILINE)[0]) / (REQUESTS // 2)

        time.sleep(SETTLE_SECONDS)
        control("--instr=on")
        return {
            "instructions per value": count(database.write) / (HOSTS * FIELDS),
            "instructions per short query": count(database.query),
            "instructions per schema statement": count(database.list_schema),
        }


def ingest(options: argparse.Namespace, node: Node, hosts: int, connections: int, values: int) -> dict[str, Any]:
    """Loads and verifies ten fields per host. Returns the results of `tidemark-bench ingest`."""
    flags = {"address": node.address, "hosts": hosts, "connections": connections, "settle": 0}
    flags |= {"steps": max(3, values // 10 // hosts), "batch": 5000}
    command = [options.bench, "ingest", "--json", *(f"--{name}={value}" for name, value in flags.items())]
    output = subprocess.check_output(command, text=True)
    return dict(json.loads(next(line for line in output.splitlines() if line.startswith("{"))))


def bulk(options: argparse.Namespace, cores: int) -> Figures:
    figures = {}
    for connections, values in ((64, options.values), (CONNECTIONS, options.values // 4)):
        with running(options, cores, {}) as [node]:
            result, load = ingest(options, node, 4000, connections, values), f"{connections} connections"
            figures[f"busiest core over an even share, {load}"] = result["busiest_core_over_mean"]
            figures[f"CPU µs per value, {load}"] = result[CPU_RESULT]
            figures[f"WAL syncs per million values, {load}"] = node.metric("wal_writes_total") * 1e6 / values
    return figures


def compare_with_baseline(options: argparse.Namespace) -> None:
    defaults = {"ENGINE_IO": "auto", "ENGINE_PIN_CORES": "auto"}

    def load(binary: Path) -> dict[str, Any]:
        with running(argparse.Namespace(**vars(options) | {"tidemarkd": binary}), 2, defaults) as [node]:
            return ingest(options, node, 4000, CONNECTIONS, options.values // 2)

    rounds = [(load(options.tidemarkd), load(options.baseline)) for _ in range(3)]
    for name, key, goal in (("CPU per value", CPU_RESULT, "at most 1"), ("rate", RATE_RESULT, "at least 1")):
        ratios = ", ".join(f"{new[key] / old[key]:.2f}" for new, old in rounds)
        report("scaling", f"bulk: {name} on 2 cores over the baseline, three rounds", ratios, goal)


def narrow(options: argparse.Namespace) -> None:
    for series in (1_000, 10_000, 100_000):
        with running(options, max(options.cores), {"ENGINE_SHARDS_PER_NODE": "1"}) as [node]:
            result = ingest(options, node, series, CONNECTIONS, options.values // 2)
            name = f"Surge of {series:,} series on one shard of {node.cores} cores"
            report("scaling", f"{name} | Million values/s", f"{result[RATE_RESULT] / 1e6:.2f}")
            report("scaling", f"{name} | Snapshots", node.metric("snapshots_total"))
            report("scaling", f"{name} | Refused writes", node.metric("server_errors_total"))


def report_by_cores(options: argparse.Namespace, title: str, results: list[Figures]) -> None:
    """Prints each figure that is not always zero, and the ratio of its last value to its first."""
    for name in results[0]:
        values = [result[name] for result in results]
        if not (any(values) or name in FLAT_FIGURES) or (options.counts_only and name.startswith(TIMED_FIGURES)):
            continue
        for cores, value in zip(options.cores, values, strict=True):
            goal = "at most 1.5" if name.startswith("busiest core") else ""
            report("scaling", f"{title}: {name} | {cores} cores", f"{value:.3f}", goal)
        if name in FLAT_FIGURES and values[0] > 0:
            report("scaling", f"{title}: {name} | Ratio", f"{values[-1] / values[0]:.2f}", "at most 2")


def main() -> None:
    by_cores: dict[str, Callable[[argparse.Namespace, int], Figures]] = {
        "quiet": quiet,
        "cluster": cluster,
        "instructions": instructions,
        "bulk": bulk,
    }
    sections = [*by_cores, "idle", "narrow"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tidemarkd", type=Path, help="the server binary")
    parser.add_argument("bench", type=Path, help="the tidemark-bench binary")
    parser.add_argument("--baseline", type=Path, help="the server binary of an earlier release")
    parser.add_argument("--sections", nargs="+", choices=sections, default=sections)
    parser.add_argument("--counts-only", action="store_true", help="omit times from the tables by cores")
    parser.add_argument("--cores", nargs="+", type=int, default=[2, 16, 64])
    parser.add_argument("--core-mib", type=int, default=512, help="the memory budget of each core")
    parser.add_argument("--values", type=int, default=20_000_000, help="the size of the largest load")
    parser.add_argument("--shards-per-node", default="0", help="a fixed width for the quiet database")
    parser.add_argument("--io", default="epoll", help="io_uring needs 16 MiB of locked memory for 64 cores")
    parser.add_argument("--port", type=int, default=28200, help="the first of 30 ports on 127.0.0.1")
    options = parser.parse_args()
    for section, measure in by_cores.items():
        if section in options.sections:
            report_by_cores(options, TITLES[section], [measure(options, cores) for cores in options.cores])
    if "bulk" in options.sections and options.baseline:
        compare_with_baseline(options)
    if "idle" in options.sections:
        idle(options)
    if "narrow" in options.sections:
        narrow(options)


if __name__ == "__main__":
    main()
