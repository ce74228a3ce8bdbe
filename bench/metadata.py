#!/usr/bin/env python3
"""Measures the CPU time of metadata changes with many shard groups, versus ten, on one node and on three.

Only some of the groups get a point (--filled), because creating all their files takes minutes. CPU time is
that of all server processes together. The single node also shows the cost of /debug/vars.

Prints one line per result in the format of bench/measure, and progress to standard error.
"""

import argparse
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from harness import (
    START_SECONDS,
    Node,
    log,
    report,
    started,
    wait_until,
    wait_until_idle,
    wait_until_settled,
)

BASELINE_GROUPS = 10
ROUNDS = 5
CHANGES_PER_ROUND = 40
# Concurrent requests share Raft commits.
WRITERS = 32
# Longer than the harness lets a shard be idle before its last compaction.
SETTLE_SECONDS = 6
# The number of this command in docs/internals/formats/meta.md.
CREATE_SHARD_GROUP_WITH_RANGE = 40

# Runs the round with the given number, and returns the CPU seconds per change.
Round = Callable[[list[Node], int], float]


def cpu_seconds(nodes: list[Node]) -> float:
    """Reads the clocks of clock_getcpuclockid(3), because /proc counts in steps of 10 ms."""
    return sum(time.clock_gettime(~node.pid << 3 | 2) for node in nodes)


def varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def create_group(node: Node, hour: int, database: str = "benchmark") -> None:
    """Creates an empty shard group, as `tidemarkd restore` does."""
    names = b"".join(varint(len(name)) + name.encode() for name in (database, "autogen"))
    # The zigzag encoding doubles positive numbers.
    times = b"".join(varint(2 * (START_SECONDS + 3600 * at) * 10**9) for at in (hour, hour + 1))
    status, body = node.request("/move/catalogue", bytes([CREATE_SHARD_GROUP_WITH_RANGE, *names, *times, 0]))
    if status != 200:
        sys.exit(f"failed to create a shard group, status {status}: {body[:500]!r}")


def create_database(node: Node, number: int) -> None:
    node.query(f"CREATE DATABASE d{number}")


def write_point(node: Node, hour: int) -> None:
    node.write([f"m value=1 {START_SECONDS + 3600 * hour}"])


def restart(node: Node) -> None:
    node.stop()
    node.start()


@contextmanager
def cluster(options: argparse.Namespace, port: int, size: int, groups: int) -> Iterator[list[Node]]:
    """Runs nodes that each have a replica of `groups` shard groups before hour 0."""
    binary = options.binary
    with tempfile.TemporaryDirectory() as directory:
        first = Node(binary, Path(directory, "0"), port, "")
        nodes = [first]
        for n in range(1, size):
            nodes.append(Node(binary, Path(directory, str(n)), port + 10 * n, first.rpc_address))
        with started(nodes):
            first.query(f"CREATE DATABASE benchmark WITH REPLICATION {size} SHARD DURATION 1h")
            log(f"creating {groups} shard groups in a cluster of {size}")
            with ThreadPoolExecutor(WRITERS) as pool:
                list(pool.map(lambda hour: create_group(first, hour), range(-groups, 0)))
                list(pool.map(lambda hour: write_point(first, hour), range(-min(groups, options.filled), 0)))
            if size == 1:
                # The engine loads empty shards only at startup.
                restart(first)
            wait_until_settled(nodes)
            yield nodes


def repeated(change: Callable[[Node, int], object]) -> Round:
    def run(nodes: list[Node], number: int) -> float:
        before = cpu_seconds(nodes)
        for at in range(CHANGES_PER_ROUND):
            change(nodes[0], number * CHANGES_PER_ROUND + at)
        return (cpu_seconds(nodes) - before) / CHANGES_PER_ROUND

    return run


def add_owners(nodes: list[Node], number: int) -> float:
    """Raises the replication factor of a new database. Includes planning, and copying the empty shards."""

    def serving() -> int:
        # Polling a server would add to its CPU time.
        logs = "".join(node.log_path.read_text() for node in nodes)
        # Many changes at once are logged as counts.
        counts = re.findall(r" serving=(\d+) ", logs)
        return logs.count("a replica is now served by this node") + sum(map(int, counts))

    first, database = nodes[0], f"owners{number}"
    first.query(f"CREATE DATABASE {database} WITH REPLICATION 2 SHARD DURATION 1h")
    for hour in range(CHANGES_PER_ROUND):
        create_group(first, hour, database)
    shards = sum(row["database"] == database for row in first.query("SHOW SHARDS"))
    # The event log samples the metadata once a second, and reports only shards that it has seen before.
    time.sleep(2)
    expected, before = serving() + shards, cpu_seconds(nodes)
    first.query(f"ALTER RETENTION POLICY autogen ON {database} REPLICATION 3")
    wait_until("the new owners serve", lambda: serving() >= expected, 0.1)
    return (cpu_seconds(nodes) - before) / shards


def compare(name: str, few: list[Node], many: list[Node], run: Round, rounds: int = ROUNDS) -> None:
    """Alternates between the clusters, so that other load on the machine affects both."""
    samples = [(run(few, number), run(many, number)) for number in range(rounds)]
    small, large = (statistics.median(side) * 1e6 for side in zip(*samples, strict=True))
    name = f"{name}, cluster of {len(few)}"
    report("metadata", f"{name}: CPU microseconds with few groups, many", f"{small:.0f}, {large:.0f}")
    report("metadata", f"{name}: CPU ratio", f"{large / small:.2f}", "at most 1.5")


def debug_vars(node: Node) -> None:
    def call() -> float:
        before = cpu_seconds([node])
        if (status := node.request("/debug/vars")[0]) != 200:
            sys.exit(f"/debug/vars failed with status {status}")
        return (cpu_seconds([node]) - before) * 1e3

    restart(node)
    wait_until_idle([node], SETTLE_SECONDS)
    # Each call opens 256 files.
    calls = [call() for _ in range(int(node.metric("tsm_files")) // 256 + 1 + ROUNDS)]
    result = f"{calls[0]:.0f}, {statistics.median(calls[-ROUNDS:]):.0f}"
    report("metadata", "/debug/vars: CPU milliseconds after a restart, with all files open", result)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("--port", type=int, default=28600, help="the first of 60 loopback ports")
    parser.add_argument("--groups", type=int, default=10000, help="the number of shard groups")
    parser.add_argument("--filled", type=int, default=500, help="how many of the groups have data")
    parser.add_argument("--nodes", type=int, choices=(1, 3), help="measure only this cluster size")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    for size in [options.nodes] if options.nodes else [1, 3]:
        with (
            cluster(options, options.port, size, BASELINE_GROUPS) as few,
            cluster(options, options.port + 30, size, options.groups) as many,
        ):
            wait_until_idle(few + many, SETTLE_SECONDS)
            compare("new shard group", few, many, repeated(create_group))
            compare("CREATE DATABASE", few, many, repeated(create_database))
            if size > 1:
                compare("new owner", few, many, add_owners, rounds=1)
            write = repeated(lambda node, n: write_point(node, ROUNDS * CHANGES_PER_ROUND + n))
            compare("write that creates a shard group", few, many, write)
            if size == 1:
                debug_vars(many[0])


if __name__ == "__main__":
    main()
