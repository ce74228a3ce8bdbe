"""The record of one run: what clients saw, what the tester did, and what the replicas held at the end.

Times are seconds since the run began, on one monotonic clock. Nodes are numbered from 1 by their address, so
a replacement has the number of the node that it replaces, although it has a new node ID.
"""

import math
import time
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal, NamedTuple

Level = Literal["any", "one", "quorum", "all"]


class Series(NamedTuple):
    """The part of a series that is in one shard group, and therefore in one shard."""

    measurement: str
    tag: str
    group: int


class Point(NamedTuple):
    """A point's identity. `offset` is in milliseconds from the first timestamp used in its shard group."""

    series: Series
    offset: int

    def __str__(self) -> str:
        return f"{self.series.measurement},k={self.series.tag} group {self.series.group} +{self.offset}ms"


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    # The request was sent, and failed or timed out. It may take effect at any later time.
    UNKNOWN = "unknown"
    NOT_SENT = "not sent"


@dataclass(frozen=True)
class Request:
    node: int
    start: float
    end: float

    def __str__(self) -> str:
        return f"through node {self.node} at {self.start:.3f}-{self.end:.3f}"


@dataclass(frozen=True)
class Write(Request):
    """A batch that sets all its points to `value`. No other write uses that value."""

    outcome: Outcome
    level: Level
    value: int
    points: tuple[Point, ...]

    def __str__(self) -> str:
        return f"write of {self.value} ({self.level}, {self.outcome.value}) {super().__str__()}"


@dataclass(frozen=True)
class Delete(Request):
    """A DELETE of a range of offsets in `series`, or a DROP MEASUREMENT if `series` is None."""

    outcome: Outcome
    measurement: str
    series: Series | None = None
    offsets: range = range(0)

    def covers(self, point: Point) -> bool:
        if self.series is None:
            return point.series.measurement == self.measurement
        return point.series == self.series and point.offset in self.offsets

    def __str__(self) -> str:
        statement = "DELETE" if self.series else "DROP MEASUREMENT"
        return f"{statement} ({self.outcome.value}) {super().__str__()}"


@dataclass(frozen=True)
class Read(Request):
    """A successful query for all points of `series`."""

    series: Series
    values: dict[Point, int]
    warning: str = ""

    def __str__(self) -> str:
        return f"query {super().__str__()}"


@dataclass
class Outage:
    """A time in which `nodes` were down, paused, or partitioned from all other nodes.

    The outage lies within `start` and `end`, and includes the range `certain`.
    """

    kind: Literal["down", "paused", "partitioned"]
    nodes: frozenset[int]
    start: float
    end: float = math.inf
    certain: tuple[float, float] = (math.inf, math.inf)

    def was_established(self, request: Request, seconds: float) -> bool:
        """Returns whether the outage certainly began `seconds` before the request and outlasted it."""
        return self.certain[0] + seconds < request.start and request.end < self.certain[1]

    def overlaps(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end

    def separates(self, one: int, other: int) -> bool:
        if self.kind == "partitioned":
            return (one in self.nodes) != (other in self.nodes)
        return one in self.nodes or other in self.nodes


@dataclass(frozen=True)
class DiskLoss:
    """The loss of what `node` stored between `since` and `at`."""

    node: int
    at: float
    since: float = -math.inf
    only_hints: bool = False


@dataclass
class Removal:
    """A DROP SERVER, first tried at `start`. If the node's process survived it, it ran during `running`."""

    node: int
    start: float
    running: tuple[float, float] | None = None


@dataclass(frozen=True)
class ShardDeletion:
    """The server on `node` deleted a shard's directory, which only `holders` had afterward."""

    node: int
    at: float
    shard: int
    holders: frozenset[int]


@dataclass
class History:
    """Threads only append to the lists. The checkers run after all threads have ended."""

    nodes: int
    replicas: int
    # The owners before any node was removed.
    first_owners: dict[Series, frozenset[int]] = field(default_factory=dict)

    writes: list[Write] = field(default_factory=list)
    deletes: list[Delete] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    # The requests for /ready that a removed node answered with 200.
    ready_responses: list[Request] = field(default_factory=list)

    outages: list[Outage] = field(default_factory=list)
    losses: list[DiskLoss] = field(default_factory=list)
    removals: list[Removal] = field(default_factory=list)
    # Each restart, from the start of the process to its first response.
    restarts: list[Request] = field(default_factory=list)
    shard_deletions: list[ShardDeletion] = field(default_factory=list)
    # The times, in order, at which no fault was active and all nodes reported full replication.
    recoveries: list[float] = field(default_factory=list)
    # Crashes, and recoveries that did not finish.
    recovery_failures: list[str] = field(default_factory=list)

    # The contents of each node's files at the end, and the final owners if the cluster recovered.
    files: dict[int, dict[Point, int]] = field(default_factory=dict)
    corrupt_files: list[str] = field(default_factory=list)
    final_owners: dict[Series, frozenset[int]] = field(default_factory=dict)

    timeline: list[str] = field(default_factory=list)
    origin: float = field(default_factory=time.monotonic)

    @property
    def quorum(self) -> int:
        return self.replicas // 2 + 1

    def now(self) -> float:
        return time.monotonic() - self.origin

    def note(self, event: str) -> None:
        self.timeline.append(f"{self.now():7.3f} {event}")

    def begin_outage(self, kind: Literal["down", "paused", "partitioned"], *nodes: int) -> Outage:
        outage = Outage(kind, frozenset(nodes), self.now())
        self.outages.append(outage)
        return outage
