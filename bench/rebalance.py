#!/usr/bin/env python3
"""Measures how fast a fourth node gets its share of the shards of three nodes.

small   the time for many small shards
large   the copy rate for a few large shards, relative to `move-rate`
"""

import argparse
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from harness import (
    START_SECONDS,
    Node,
    fill_strings,
    log,
    read_strings,
    report,
    wait_until,
    wait_until_idle,
    wait_until_settled,
)
from replication import GROUPS_PER_QUERY, cluster

LARGE_GROUPS = 8
WRITERS = 8
# The shards of a real cluster are written over years, so few of them are in the cache at once.
UNFLUSHED_SHARDS_MAX = 1000
# Enough that nearly every shard receives a point.
SERIES_PER_SHARD = 5
# Rebalancing has ended if no shard moves for this long. It exceeds the planner's pause between passes.
QUIET_SECONDS = 8


@dataclass
class Moves:
    """The times are in seconds since the new node started."""

    shards: int = 0
    last_moving: float = 0
    first_copying: float = 0
    last_copying: float = 0


def add_node(nodes: list[Node], move_rate: int, poll_seconds: float) -> Moves:
    """Starts a fourth node, appends it to `nodes`, and waits until rebalancing has ended."""
    first = nodes[0]
    new = Node(first.binary, first.root.with_name("3"), first.port + 30, first.rpc_address)
    new.move_rate = move_rate
    nodes.append(new)
    log("starting the fourth node")
    started, moves = time.monotonic(), Moves()
    new.start()

    def has_ended() -> bool:
        status, now = json.loads(first.request("/cluster/status")[1]), time.monotonic() - started
        if status["loss_reports"]:
            sys.exit(f"the cluster reports a loss: {first.query('SHOW LOSS')[:3]}")
        shards = next(node["shards"] for node in status["nodes"] if node["rpc_address"] == new.rpc_address)
        if status["moving"]["count"] or shards != moves.shards:
            moves.shards, moves.last_moving = shards, now
        if status["copies"]:
            moves.first_copying, moves.last_copying = moves.first_copying or now, now
        return moves.shards > 0 and now > moves.last_moving + QUIET_SECONDS

    wait_until("rebalancing has ended", has_ended, poll_seconds)
    return moves


def count_points(node: Node, groups: int) -> int:
    seconds = GROUPS_PER_QUERY * 3600
    return sum(
        row["count"]
        for start in range(START_SECONDS, START_SECONDS + groups * 3600, seconds)
        for row in node.query(f"SELECT count(v) FROM m WHERE time >= {start}s AND time < {start + seconds}s")
    )


def small(nodes: list[Node], options: argparse.Namespace) -> None:
    series = SERIES_PER_SHARD * options.shards_per_node * len(nodes) // options.replicas

    def write_group(hour: int) -> None:
        nodes[0].write([f"m,s={n} v=1i {START_SECONDS + hour * 3600}" for n in range(series)])

    write_group(0)
    per_group = sum(row["database"] == "benchmark" for row in nodes[0].query("SHOW SHARDS"))
    groups = max(1, options.shards // per_group)
    with ThreadPoolExecutor(WRITERS) as pool:
        step = max(1, UNFLUSHED_SHARDS_MAX // per_group)
        for first in range(1, groups, step):
            wait_until("the caches are flushed", lambda: nodes[0].metric("cache_rows") <= step * series)
            list(pool.map(write_group, range(first, min(first + step, groups))))
    wait_until_settled(nodes)
    moves = add_node(nodes, options.rate << 20, 2)
    if (found := count_points(nodes[-1], groups)) != groups * series:
        sys.exit(f"the cluster has {found} points, but {groups * series} were written")
    shards = groups * per_group
    report("small", "replicas on the new node", moves.shards, f"about {shards * options.replicas // 4}")
    report("small", f"seconds to rebalance {shards} shards", round(moves.last_moving), "600 for 30,000")


def large(nodes: list[Node], options: argparse.Namespace) -> None:
    expected = fill_strings(nodes[0], options.megabytes, range(LARGE_GROUPS))
    wait_until_settled(nodes)
    wait_until_idle(nodes, QUIET_SECONDS)
    moves = add_node(nodes, options.rate << 20, 0.2)
    if (found := read_strings(nodes[-1], options.megabytes)) != expected:
        sys.exit(f"the cluster has (values, checksum) {found}, but {expected} were written")
    mebibytes, seconds = nodes[-1].metric("tsm_bytes") / (1 << 20), moves.last_copying - moves.first_copying
    if seconds < 2:
        sys.exit("the copies were too short to measure; raise --megabytes or lower --rate")
    report("large", "MiB moved", round(mebibytes))
    report("large", "seconds: copying, in total", f"{seconds:.1f}, {moves.last_moving:.1f}")
    report("large", "copy rate relative to move-rate", f"{mebibytes / seconds / options.rate:.2f}", "0.8")


def main() -> None:
    parts: dict[str, Callable[[list[Node], argparse.Namespace], None]] = {"small": small, "large": large}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=parts)
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("directory", type=Path, help="where to create the nodes' directories")
    parser.add_argument("--port", type=int, required=True, help="the first of 40 loopback ports")
    parser.add_argument("--replicas", type=int, choices=(1, 2, 3), default=3, help="the replication factor")
    parser.add_argument("--rate", type=int, default=64, help="the new node's move-rate, in MiB per second")
    parser.add_argument("--shards", type=int, default=30000, help="small: the number of shards")
    parser.add_argument("--shards-per-node", type=int, default=3, help="in each group; more load faster")
    parser.add_argument("--megabytes", type=int, default=1000, help="large: the size of the data")
    options = parser.parse_args()
    if options.rate < 1:
        parser.error("--rate must be at least 1")
    os.environ["TIDEMARK_ENGINE_SHARDS_PER_NODE"] = str(options.shards_per_node)
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with cluster(options.binary, options.directory / options.part, options.port, options.replicas) as nodes:
        parts[options.part](nodes, options)


if __name__ == "__main__":
    main()
