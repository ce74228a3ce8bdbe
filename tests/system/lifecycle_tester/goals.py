"""Measures write latency during moves, and how evenly the nodes share writes and bytes."""

import math
import time
from bisect import bisect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import mean
from threading import Event

from .cluster import POLL_INTERVAL, Cluster
from .node import Node
from .report import Report, log
from .workload import Workload

P99_RATIO_MAX = 1.5
# Leaves ten samples above the 99th percentile.
SAMPLES_MIN = 1000
# The largest deviation from the mean, for both bytes and writes.
IMBALANCE_MAX = 0.2
# In seconds.
SHARE_DEADLINE, SHARE_WINDOW = 60, 4


def latencies(workload: Workload, action: Callable[[], None], *, moving: bool) -> list[float]:
    """Runs `action`. Returns the sorted latencies of the writes that were due while shards moved, or not."""
    times: list[float] = []
    states: list[bool] = []
    done = Event()

    def watch() -> None:
        while not done.wait(POLL_INTERVAL):
            states.append(workload.cluster.status()["moving"]["count"] > 0)
            times.append(time.monotonic())

    def is_selected(due: float) -> bool:
        poll = bisect(times, due)
        return 0 < poll < len(times) and (states[poll - 1] or states[poll]) == moving

    with ThreadPoolExecutor() as pool:
        watcher = pool.submit(watch)
        try:
            action()
        finally:
            done.set()
        watcher.result()
    selected = sorted((it.seconds, it.due) for it in workload.samples if is_selected(it.due))
    offset = time.time() - time.monotonic()
    slowest = selected[len(selected) * 99 // 100 :]
    seconds = {time.strftime("%T", time.localtime(due + offset)) for _, due in slowest}
    log(f"the slowest 1% of the writes were due at {', '.join(sorted(seconds))}")
    return [latency for latency, _ in selected]


def percentile(ordered: list[float], percent: int) -> float:
    return ordered[math.ceil(len(ordered) * percent / 100) - 1] if ordered else math.nan


def compare_latency(report: Report, baseline: list[float], moving: list[float]) -> None:
    ratio = percentile(moving, 99) / percentile(baseline, 99)
    lines = [f"write p99 is {ratio:.2f} times the baseline (goal: {P99_RATIO_MAX}, {SAMPLES_MIN}+ samples)"]
    for name, samples in [("baseline", baseline), ("moving", moving)]:
        figures = (f"p{it} {percentile(samples, it) * 1000:.1f} ms" for it in (50, 90, 99, 100))
        lines.append(f"{name}: {len(samples)} samples, {', '.join(figures)}")
    has_samples = min(len(baseline), len(moving)) >= SAMPLES_MIN
    report.goal(has_samples and ratio <= P99_RATIO_MAX, "\n    ".join(lines))


def wait_for_write_share(report: Report, cluster: Cluster, new_nodes: list[Node], since: float) -> None:
    """Compares the points that each node stores per window, until the new nodes are close to the mean."""
    is_shared, elapsed = False, 0.0
    while not is_shared and elapsed <= SHARE_DEADLINE:
        before = {node: node.metric("store_points_total") for node in cluster.members}
        time.sleep(SHARE_WINDOW)
        points = {node: node.metric("store_points_total") - count for node, count in before.items()}
        shares = [points[node] / max(mean(points.values()), 1) for node in new_nodes]
        is_shared, elapsed = all(abs(it - 1) <= IMBALANCE_MAX for it in shares), time.monotonic() - since
    report.goal(
        is_shared and elapsed <= SHARE_DEADLINE,
        f"after {elapsed:.0f} s, new nodes store {', '.join(f'{it:.0%}' for it in shares)} of the mean "
        f"write rate (goal: within {IMBALANCE_MAX:.0%} after {SHARE_DEADLINE} s)",
    )


def check_balance(report: Report, cluster: Cluster) -> None:
    sizes = [node.shard_bytes() for node in cluster.members]
    deviation = max(abs(size / max(mean(sizes), 1) - 1) for size in sizes)
    report.goal(
        deviation <= IMBALANCE_MAX,
        f"the nodes hold {', '.join(f'{size / 1e6:.1f}' for size in sizes)} MB of TSM files, "
        f"within {deviation:.1%} of the mean (goal: {IMBALANCE_MAX:.0%})",
    )
