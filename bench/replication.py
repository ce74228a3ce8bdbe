#!/usr/bin/env python3
"""Measures the cost of replication on three single-core nodes.

rest     CPU, disk writes and traffic of an idle cluster with many shard groups, versus one with ten
rebuild  the time to rebuild a node that lost its data and WAL directories, versus `tidemarkd backup`

Prints one line per result in the format of bench/measure, and progress to standard error.
"""

import argparse
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness import (
    START_SECONDS,
    WAIT_SECONDS_MAX,
    Node,
    fill_strings,
    is_fully_replicated,
    log,
    read_strings,
    report,
    report_ratio,
    started,
    wait_until,
    wait_until_idle,
    wait_until_settled,
)

BASELINE_GROUPS = 10
# Enough series that every shard of a group receives a point.
REST_SERIES = 16
# A request creates its groups one at a time, whereas concurrent requests share Raft commits.
REST_WRITERS = 64
# A query's time grows with the square of the shard groups that it reads.
GROUPS_PER_QUERY = 250
REBUILD_GROUPS = 4
REBUILD_ROUNDS = 3


@contextmanager
def cluster(binary: Path, directory: Path, port: int, replicas: int) -> Iterator[list[Node]]:
    """Runs three nodes with an empty database of one-hour shard groups, and deletes their files afterwards."""
    directory.mkdir(parents=True)
    first = Node(binary, directory / "0", port, "")
    nodes = [first] + [Node(binary, directory / str(n), port + 10 * n, first.rpc_address) for n in (1, 2)]
    try:
        with started(nodes):
            first.query(f"CREATE DATABASE benchmark WITH REPLICATION {replicas} SHARD DURATION 1h")
            yield nodes
    finally:
        shutil.rmtree(directory)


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
    report("rest", f"{groups} shard groups, CPU percent of each node", ", ".join(cpu))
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


def time_backup(node: Node, directory: Path) -> float:
    begun = time.monotonic()
    command = [str(node.binary), "backup", "-host", node.address, str(directory)]
    subprocess.run(command, check=True, stdout=sys.stderr, timeout=WAIT_SECONDS_MAX)
    seconds = time.monotonic() - begun
    shutil.rmtree(directory)
    return seconds


def time_rebuild(node: Node) -> float:
    """Returns the seconds from starting the node without its data until its replicas are current."""
    node.kill()
    for name in ("data", "wal"):
        shutil.rmtree(node.root / name)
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
        expected = fill_strings(peers[0], options.megabytes, range(REBUILD_GROUPS))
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
        name = f"Rebuild of {lost.metric('tsm_bytes') / 1e6:.0f} MB versus a backup, s"
        report_ratio("rebuild", name, rebuilt, backup, "at most 2")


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
