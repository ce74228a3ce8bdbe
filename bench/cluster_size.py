#!/usr/bin/env python3
"""Counts what the same agents cost on 3, 12 and 30 nodes. Needs root, for a network namespace of its own.

  Idle                   No requests
  One agent              Writes ten times a second, so that no write shares an RPC or a sync with another
  200 agents every 10 s  The usual traffic of a fleet, whose writes rarely overlap
  200 agents             Each writes again as soon as it has its response, as when a fleet sends its backlog
  After a query          No requests, while the nodes renew the schema leases of one query through each

An agent sends 30 lines of 30 series, about 7 kB, over its own connection. The agents are spread evenly over
the nodes. The default run takes about three minutes.

Figures are sums over all nodes. Those per write exclude the idle cost of the same time. Network bytes are
those of the IP packets between the nodes. All nodes share this machine's CPUs and disk, so a large cluster is
slower here, and has more time to combine writes, than on machines of its own.

Prints one line per result in the format of bench/measure, and progress to standard error.
"""

import argparse
import asyncio
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from capture import captured
from harness import Node, is_fully_replicated, log, report, wait_until, wait_until_idle
from system_harness.arguments import executable, positive
from system_harness.client import metric_values

PART = "cluster_size"
FIRST_PORT = 20000
# Telegraf's usual inputs, each with its number of series and of fields.
INPUTS = {
    "cpu": (9, 10),
    "diskio": (7, 11),
    "disk": (5, 7),
    "net": (4, 8),
    "mem": (1, 30),
    "processes": (1, 11),
    "system": (1, 7),
    "swap": (1, 6),
    "kernel": (1, 5),
}
ONE_AGENT_INTERVAL_SECONDS = 0.1
# Replicas have stored the last writes once no node has written to disk for this long.
SETTLE_SECONDS = 0.5
# Nodes poll each other more often until a second or two after a load.
IDLE_AFTER_SECONDS = 2
WRITE_METHOD = 0x101
TRAFFIC_FIGURES = ("background RPCs", "network bytes")
# Hints have syncs of their own, which the WAL's counter omits.
METRICS = {"WAL syncs": "wal_writes_total", "hints": "hints_queued_total"}
# The goal is for 200 agents, on 12 nodes versus 3.
GOAL_AGENTS, GOAL_SIZES = 200, (12, 3)

Figures = dict[str, float]


@contextmanager
def cluster(options: argparse.Namespace, size: int) -> Iterator[list[Node]]:
    """Runs nodes with default settings, apart from their size, and with an empty database."""
    settings = {
        "TIDEMARK_ENGINE_MEMORY": f"{512 * options.cores}m",
        "TIDEMARK_ENGINE_PIN_CORES": "never",
        "TIDEMARK_DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION": "10m",
        "TIDEMARK_DATA_COMPACT_FULL_WRITE_COLD_DURATION": "4h",
    }
    with tempfile.TemporaryDirectory(prefix="tidemark-cluster-size.") as directory:
        nodes: list[Node] = []
        for number in range(size):
            root, join = Path(directory, str(number)), nodes[0].rpc_address if nodes else ""
            nodes.append(Node(options.binary, root, FIRST_PORT + 10 * number, join, options.cores))
            nodes[-1].environment = settings
        with ThreadPoolExecutor(size) as pool:
            try:
                nodes[0].start()
                list(pool.map(Node.start, nodes[1:]))
                nodes[0].query(f"CREATE DATABASE benchmark WITH REPLICATION {options.replicas}")
                yield nodes
            finally:
                for node in nodes:
                    node.kill()


class Agent:
    """A host whose values stay the same. Each of its samples has a new timestamp."""

    def __init__(self, number: int, node: Node, options: argparse.Namespace) -> None:
        self.node, self.random = node, random.Random(number)
        self.consistency, self.samples_per_write = options.consistency, options.samples
        # The start of the day, in milliseconds, so that no write crosses into another shard group.
        self.start, self.samples = int(time.time()) // 86_400 * 86_400_000, 0
        self.template = "\n".join(
            f"{name},host=host-{number:04},name={name}{series} {self.fields(name, fields)} @"
            for name, (count, fields) in INPUTS.items()
            for series in range(count)
        ).encode()

    def fields(self, name: str, count: int) -> str:
        def value() -> str:
            return str(self.random.uniform(0, 100)) if name == "cpu" else f"{self.random.randrange(10**7)}i"

        return ",".join(f"metric_{field}={value()}" for field in range(count))

    async def run(self, interval: float, end: float) -> list[float]:
        """Writes until the monotonic time `end`, and returns the latencies. Exits if a write fails."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.node.port)
        path = f"/write?db=benchmark&precision=ms&consistency={self.consistency}"
        latencies, due = [], time.monotonic() + self.random.uniform(0, interval)
        while due < end:
            await asyncio.sleep(due - time.monotonic())
            times = (self.start + self.samples + it for it in range(self.samples_per_write))
            body, sent = b"\n".join(self.template.replace(b"@", b"%d" % it) for it in times), time.monotonic()
            head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
            writer.write(head.encode() + body)
            response = await reader.readuntil(b"\r\n\r\n")
            if not response.startswith(b"HTTP/1.1 204"):
                sys.exit(f"a write failed: {response!r}")
            self.samples += self.samples_per_write
            latencies.append(time.monotonic() - sent)
            due = max(due + interval, time.monotonic())
        writer.close()
        return latencies


def write(agents: list[Agent], interval: float, seconds: float) -> list[float]:
    """Returns the latency of each write. One event loop needs far less CPU than a thread for each agent."""

    async def run() -> list[list[float]]:
        end = time.monotonic() + seconds
        return await asyncio.gather(*(agent.run(interval, end) for agent in agents))

    return [latency for latencies in asyncio.run(run()) for latency in latencies]


def metrics(nodes: list[Node]) -> Figures:
    pages = "".join(node.request("/metrics")[1].decode() for node in nodes)
    return {name: sum(metric_values(pages, metric)) for name, metric in METRICS.items()}


def process_counters(nodes: list[Node]) -> Figures:
    """Reads the clock of clock_getcpuclockid(3), because /proc counts in steps of 10 ms."""
    return {
        "disk bytes": sum(node.written_bytes() for node in nodes),
        "CPU µs": sum(1e6 * time.clock_gettime(~node.pid << 3 | 2) for node in nodes),
        "seconds": time.monotonic(),
    }


def cost(nodes: list[Node], title: str, work: Callable[[], None]) -> Figures:
    """Returns the growth of all counters during `work`."""
    before = metrics(nodes)
    with captured({node.port + 2 for node in nodes}) as traffic:
        before |= process_counters(nodes)
        work()
        after = process_counters(nodes)
    after |= metrics(nodes)
    growth = {name: after[name] - before[name] for name in before}
    calls = ", ".join(f"{method:#05x}: {count}" for method, count in traffic.calls.most_common())
    log(f"{len(nodes)} nodes, {title}: RPCs by method in {growth['seconds']:.1f} s: {calls}")
    writes = traffic.calls.pop(WRITE_METHOD, 0)
    return {"RPCs": writes, "background RPCs": traffic.calls.total(), "network bytes": traffic.size} | growth


def cost_per_second(nodes: list[Node], title: str, seconds: float) -> Figures:
    total = cost(nodes, title, partial(time.sleep, seconds))
    return {name: total[name] / total["seconds"] for name in (*TRAFFIC_FIGURES, "CPU µs")}


def cost_per_write(nodes: list[Node], title: str, load: Callable[[], list[float]], idle: Figures) -> Figures:
    latencies: list[float] = []
    figures: Figures = {}

    def work() -> None:
        begun = time.monotonic()
        latencies.extend(load())
        figures["writes per second"] = len(latencies) / (time.monotonic() - begun)
        wait_until_idle(nodes, SETTLE_SECONDS)

    total = cost(nodes, title, work)
    seconds = total.pop("seconds")
    figures["background RPCs per second"] = total.pop("background RPCs") / seconds
    figures["median latency, ms"] = 1000 * statistics.median(latencies)
    net = {name: value - idle.get(name, 0) * seconds for name, value in total.items()}
    return {f"{name} per write": value / len(latencies) for name, value in net.items()} | figures


def verify(nodes: list[Node], agents: list[Agent]) -> None:
    """Counts the points of all agents, and then those of one through every node, as a dashboard would."""
    wait_until("the cluster is fully replicated", lambda: is_fully_replicated(nodes[0]), 0.2)
    checks = [(nodes[0], "", sum(agent.samples for agent in agents))]
    checks += [(node, "WHERE host = 'host-0000'", agents[0].samples) for node in nodes]
    for node, condition, samples in checks:
        found = sum(row["count"] for row in node.query(f"SELECT count(metric_0) FROM cpu {condition}"))
        if found != samples * INPUTS["cpu"][0]:
            sys.exit(f"the node on port {node.port} found {found} of {samples * INPUTS['cpu'][0]} points")


def measure(options: argparse.Namespace, size: int) -> Figures:
    """Runs the fleet after the quiet loads, whose CPU time would otherwise include its background work."""
    results: dict[str, Figures] = {}
    with cluster(options, size) as nodes:
        agents = [Agent(it, nodes[it % size], options) for it in range(max(options.agents))]
        # Creates the shard group and the fields, and retries while the new cluster is busy.
        nodes[0].write(agents[0].template.decode().replace("@", str(agents[0].start // 1000)).splitlines())
        wait_until("the cluster is fully replicated", lambda: is_fully_replicated(nodes[0]), 0.2)
        wait_until_idle(nodes, IDLE_AFTER_SECONDS)
        idle = cost_per_second(nodes, "Idle", options.seconds)
        results["Idle"] = {f"{name} per second": value for name, value in idle.items()}
        load = partial(write, agents[:1], ONE_AGENT_INTERVAL_SECONDS, options.seconds)
        results["One agent"] = cost_per_write(nodes, "One agent", load, idle)
        # Creates the fleet's series.
        write(agents, 0, 1)
        wait_until_idle(nodes, SETTLE_SECONDS)
        if options.interval:
            title = f"{len(agents)} agents every {options.interval:g} s"
            load = partial(write, agents, options.interval, max(options.interval, options.seconds))
            results[title] = cost_per_write(nodes, title, load, idle)
        for count in options.agents:
            title, load = f"{count} agents", partial(write, agents[:count], 0, options.seconds)
            results[title] = cost_per_write(nodes, title, load, idle)
        verify(nodes, agents)
        leased = cost_per_second(nodes, "After a query", options.seconds)
        results["After a query"] = {f"{name} per second": leased[name] for name in TRAFFIC_FIGURES}
    return {f"{title}: {name}": value for title, row in results.items() for name, value in row.items()}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=executable, help="the path of tidemarkd")
    parser.add_argument("--nodes", nargs="+", type=positive, default=[3, 12, 30], help="the cluster sizes")
    parser.add_argument("--cores", type=positive, default=1, help="the cores of each node")
    parser.add_argument("--replicas", type=positive, default=3, help="the replication factor")
    parser.add_argument("--consistency", choices=["any", "one", "quorum", "all"], default="one")
    parser.add_argument("--agents", nargs="+", type=positive, default=[GOAL_AGENTS], help="the fleet sizes")
    parser.add_argument("--samples", type=positive, default=1, help="the samples of 30 lines in each write")
    parser.add_argument("--interval", type=float, default=10, help="of the usual traffic; 0 skips it")
    parser.add_argument("--seconds", type=positive, default=5, help="the length of each measurement")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        # The capture must see only these nodes.
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-B", *sys.argv, "--isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    syncs, name = {}, f"{max(options.agents)} agents: WAL syncs per write"
    for size in options.nodes:
        figures = measure(options, size)
        syncs[size] = figures[name]
        for row, value in figures.items():
            report(PART, f"{row} | {size} nodes", f"{value:.3f}")
    large, small = GOAL_SIZES
    if large in syncs and small in syncs:
        goal = "at most 2" if (max(options.agents), options.samples) == (GOAL_AGENTS, 1) else ""
        report(PART, f"{name} | {large} nodes over {small}", f"{syncs[large] / syncs[small]:.2f}", goal)


if __name__ == "__main__":
    main()
