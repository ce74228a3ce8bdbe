"""The state of a cluster as two dictionaries: its field values and its metadata.

All points are in two periods that start at a fixed date. Every shard duration divides a period, and retention
only ever cuts shortly after the start of one. So a point's time alone decides whether it has expired.

    START                   START + PERIOD           END
      |-------|-------|-------|-------|-------|-------|    shard groups of 2 days
      |-----------|-----------|-----------|-----------|    shard groups of 3 days
                                ^ now - duration
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeVar

# Times and durations are in seconds.
HOUR = 3600
DAY = 24 * HOUR
PERIOD = 6 * DAY
SHARD_DURATIONS = (2 * DAY, 3 * DAY, PERIOD)
# 2024-01-04. Shard groups are aligned to the year 1, which was a whole number of periods earlier.
START = 1704326400
END = START + 2 * PERIOD
# How far into a period retention cuts.
CUT_OFFSET = 3 * HOUR
DIFFERENCES_MAX = 12
FIELD_TYPES = {"f": "float", "i": "integer", "u": "unsigned", "s": "string", "b": "boolean"}

Key = TypeVar("Key")
Value = float | int | str | bool
Kind = Literal["database", "policy", "default", "query", "subscription", "user", "grant"]

Cause = Literal["incomplete", "corrupt", "removed", "dropped"]


class Violation(Exception):
    """The server or a tool did not behave as the model predicts."""


class Point(NamedTuple):
    """The key of one field value."""

    database: str
    policy: str
    measurement: str
    host: str
    time: int
    field: str
    type: str


Points = dict[Point, Value]


class Entry(NamedTuple):
    """The key of one metadata object.

    A user has no database, a grant has the name of its user, and a subscription's name is `policy.name`.
    """

    kind: Kind
    database: str
    name: str = ""


class Policy(NamedTuple):
    # 0 means infinite.
    duration: int
    shard_duration: int
    replication: int

    def retained_from(self) -> int:
        """Returns the start of the oldest period that has not expired."""
        if self.duration == 0:
            return START
        return START + max(0, (int(time.time()) - self.duration - START) // PERIOD) * PERIOD

    def writable_from(self) -> int:
        """Returns a time from which no point is rejected as too old."""
        start = self.retained_from()
        return start if start == START else start + 2 * CUT_OFFSET


class Group(NamedTuple):
    database: str
    policy: str
    start: int
    end: int
    # Differs for a group that was dropped and created again.
    id: int
    shards: tuple[int, ...]

    def contains(self, point: Point) -> bool:
        return self[:2] == point[:2] and self.start <= point.time < self.end


class Scope(NamedTuple):
    """The part of the data that a command selects. `end` is exclusive, and `None` does not restrict."""

    database: str | None = None
    policy: str | None = None
    measurement: str | None = None
    start: int | None = None
    end: int | None = None

    def has_policy(self, database: str, policy: str) -> bool:
        return self.database in (None, database) and self.policy in (None, policy)

    def has_time_range(self) -> bool:
        return self.start is not None or self.end is not None

    def selects_points(self) -> bool:
        """Returns whether this is less than whole retention policies."""
        return self.has_time_range() or self.measurement is not None

    def covers(self, other: "Scope") -> bool:
        return (
            self.database in (None, other.database)
            and self.policy in (None, other.policy)
            and (self.start or START) <= (other.start or START)
            and (self.end or END) >= (other.end or END)
        )

    def overlaps(self, group: Group) -> bool:
        return (
            self.has_policy(group.database, group.policy)
            and group.end > (self.start or START)
            and group.start < (self.end or END)
        )

    def contains(self, point: Point) -> bool:
        return (
            self.has_policy(point.database, point.policy)
            and self.measurement in (None, point.measurement)
            and (self.start or START) <= point.time < (self.end or END)
        )


@dataclass
class State:
    points: Points = field(default_factory=dict)
    metadata: dict[Entry, Policy | str] = field(default_factory=dict)

    def entries(self, kind: Kind) -> list[Entry]:
        return sorted(entry for entry in self.metadata if entry.kind == kind)

    def policy(self, database: str, name: str) -> Policy | None:
        value = self.metadata.get(Entry("policy", database, name))
        return value if isinstance(value, Policy) else None

    def remove_points(self, condition: Callable[[Point], bool]) -> None:
        self.points = {point: value for point, value in self.points.items() if not condition(point)}

    def remove_entries(self, condition: Callable[[Entry], bool]) -> None:
        self.metadata = {entry: value for entry, value in self.metadata.items() if not condition(entry)}

    def check(self, found: "State", where: str) -> None:
        """Raises a `Violation` that lists the differences, if there are any."""
        if found != self:
            lines = differences(self.metadata, found.metadata) + differences(self.points, found.points)
            raise Violation("\n".join([f"{len(lines)} differences on {where}:", *lines[:DIFFERENCES_MAX]]))


@dataclass
class Snapshot:
    """What a backup must have recorded."""

    id: str
    cluster: str
    scope: Scope
    # The points of the selected shard groups, and all metadata of the source.
    state: State
    # All shard groups of the source, including those outside the scope.
    groups: list[Group]
    # How often each database and policy had been dropped, which tells apart those with the same name.
    drops: Counter[Entry]
    # The shards that the backup reported as missing or partial, each with the points that it may lack.
    shortfalls: dict[int, set[Point]]

    def is_complete(self) -> bool:
        return not self.shortfalls

    def stored_groups(self) -> list[Group]:
        return [group for group in self.groups if self.scope.overlaps(group)]

    def selected(self, kind: str) -> set[tuple[Entry, int]]:
        """Returns the identities of the databases or policies in the scope."""
        return {
            (entry, self.drops[entry])
            for entry in self.state.metadata
            if entry.kind == kind
            and self.scope.database in (None, entry.database)
            and (kind == "database" or self.scope.policy in (None, entry.name))
        }

    def supersedes(self, older: "Snapshot") -> bool:
        """A snapshot that selects by name cannot tell a drop from a rename."""
        return (
            self.is_complete()
            and self.cluster == older.cluster
            and self.scope.covers(older.scope)
            and (self.scope.database is None or self.selected("database") == older.selected("database"))
            and (self.scope.policy is None or self.selected("policy") >= older.selected("policy"))
        )


class Gap(NamedTuple):
    """A shard that a snapshot does not have in full."""

    group: Group
    shard: int
    # The backup reported it as incomplete, or a file became corrupt in the repository. Or an empty shard took
    # its place after a forced removal or `DROP SHARD`, which counts as a gap only with `-fill-gaps`.
    cause: Cause
    # The points whose value was in a lost file. Each may be absent, or have a value that it had earlier.
    doubtful: set[Point]
    # The points of the shard's other files, or of its replacement.
    intact: set[Point]
    # The newest older snapshot that has all of the shard, if there is one, and its points of the shard.
    filler: str | None
    fill: Points


def differences(expected: Mapping[Key, object], found: Mapping[Key, object]) -> list[str]:
    return sorted(
        f"{key}: expected {expected.get(key)!r}, found {found.get(key)!r}"
        for key in expected.keys() | found.keys()
        if expected.get(key) != found.get(key)
    )
