"""Compares a node's heap with its pools, and the end of the year with its beginning."""

from statistics import mean
from typing import NamedTuple

from system_harness.waiting import NotYet

from .node import MIB, Node, Violation

# The heap beyond that of an empty server that no pool counts: metadata, Raft log, statistics and I/O buffers.
UNCHARGED_BYTES_MAX = 4 * MIB
GROWTH_MAX = 1.1
# The Raft log, its window of recent proposals and the history of metrics fill up only after month 2.
FILLING_KIB = 512
# These hold nothing between requests, so an unused reservation cannot hide a leak.
TRANSIENT_POOLS = ("query_pool", "body_pool", "compaction_pool")


class Usage(NamedTuple):
    # Excludes the heap of the empty server.
    heap_kib: float
    uncharged_kib: float
    descriptors: float
    files: float

    def __str__(self) -> str:
        return ", ".join(f"{name} {value:.0f}" for name, value in self._asdict().items())


def pools(metrics: dict[str, int]) -> dict[str, int]:
    """Returns the bytes in use of every memory pool."""
    names = [name.removesuffix("_bytes") for name in metrics if name.endswith("_pool_bytes")]
    return {name: metrics[f"{name}_bytes"] for name in [*names, "block_cache"]}


class Meter:
    """Create it while the node is still empty."""

    def __init__(self, node: Node, budget_bytes: int) -> None:
        self.node, self._budget_bytes = node, budget_bytes
        self._idle_bytes = node.metrics().get("heap_bytes", 0)
        if not self._idle_bytes:
            raise Violation("the server does not count its heap: build it with --features sim")
        self.months: dict[int, list[Usage]] = {}

    def measure(self, *, at_rest: bool) -> Usage:
        """Raises `NotYet` for what background work can explain."""
        name, metrics = self.node.name, self.node.metrics()
        if (peak := metrics["heap_peak_bytes"] - self._idle_bytes) > self._budget_bytes:
            raise Violation(f"{name}: the heap grew by {peak} bytes, which exceeds the budget")
        used, heap = pools(metrics), metrics["heap_bytes"] - self._idle_bytes
        for pool, size in used.items():
            if size > (0 if at_rest and pool in TRANSIENT_POOLS else metrics[f"{pool}_limit_bytes"]):
                raise NotYet(f"{name}: {pool} holds {size} bytes")
        if (uncharged := heap - sum(used.values())) > UNCHARGED_BYTES_MAX:
            raise NotYet(f"{name}: {uncharged} bytes of the heap are in none of the pools {used}")
        return Usage(heap / 1024, uncharged / 1024, self.node.descriptors(), self.node.files())

    def average(self, *months: int) -> Usage:
        samples = [sample for month in months for sample in self.months[month]]
        return Usage(*map(mean, zip(*samples, strict=True)))

    def growth(self) -> list[str]:
        """Describes what has grown since month 2, the first with a full retention period."""
        # Files and caches vary by a tenth with the timing of snapshots, so one month has too few samples.
        months = sorted(month for month in self.months if month >= 2)
        span = max(1, len(months) // 3)
        early, late = self.average(*months[:span])._asdict(), self.average(*months[-span:])._asdict()
        # The whole heap must still stay within the ratio.
        filling_kib = min(FILLING_KIB, (GROWTH_MAX - 1) * self._idle_bytes / 1024)
        return [
            f"{self.node.name}: {name} grew from {early[name]:.0f} to {late[name]:.0f}"
            for name, slack in [("heap_kib", filling_kib), ("descriptors", 0), ("files", 0)]
            if late[name] > GROWTH_MAX * early[name] + slack
        ]
