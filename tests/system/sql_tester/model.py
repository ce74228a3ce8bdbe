"""The parts of a generated query, which the generator fills in and the translators read."""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Literal

HOUR = 3600 * 10**9
DAY = 24 * HOUR
Kind = Literal["float", "integer", "string", "boolean"]
Row = tuple[Any, ...]
# Includes the start and excludes the end.
Range = tuple[int, int]
ALL_TIME = (0, 2**62)
COUNTERS = ["increase", "rate", "time_weighted_mean"]


class Precision(IntEnum):
    EXACT = 0  # Sums of these values are exact too.
    ROUNDED = 1  # Both systems compute the same bits, so the values can be sort keys.
    APPROXIMATE = 2  # The last bits depend on the order of operations.


@dataclass(frozen=True)
class Expr:
    """An expression in both languages. `fields` has the SQL names of the fields that it reads."""

    influxql: str
    sql: str
    kind: Kind = "boolean"
    precision: Precision = Precision.EXACT
    fields: tuple[str, ...] = ()
    # Whether the values are so large that arithmetic could overflow, or leave only a rounding error.
    huge: bool = False

    @property
    def numeric(self) -> bool:
        return self.kind in ("float", "integer")


@dataclass(frozen=True)
class Call:
    # Empty for the raw values below a transformation.
    function: str
    argument: Expr
    # The percentile, or the unit of a rate in seconds.
    parameter: int = 1
    # The maximum age of a held value, or 0.
    age: int = 0


@dataclass(frozen=True)
class Window:
    """The arguments of `GROUP BY time()`. Either `months` or `hours` is zero."""

    influxql: str
    months: int = 0
    hours: int = 0
    sql_offset: str = "0 days"


@dataclass(eq=False)
class Query:
    zone: str
    measurements: list[str]
    tags: list[str]
    aggregated: bool
    outer: "Query | None" = None
    subquery: "Query | None" = None
    omits_zone: bool = False
    inherits_window: bool = False
    groups_by_wildcard: bool = False
    join: bool = False
    into: str = ""
    time_range: Range | None = None
    # Set by `inheritance.resolve`. A transformation reads from before the start of its results.
    read_range: Range = ALL_TIME
    result_start: int = 0
    # The AND terms of WHERE. Those that test only date parts form the schedule.
    where: list[Expr] = field(default_factory=list)
    schedule: list[Expr] = field(default_factory=list)
    window: Window | None = None
    parts: list[str] = field(default_factory=list)
    fill: str = "null"
    carry_age: int = 0
    # In SQL, the result of call N is the column `aN`.
    calls: list[Call] = field(default_factory=list)
    # Applies to the only call.
    transformation: str = ""
    columns: dict[str, Expr] = field(default_factory=dict)
    having: Expr | None = None
    # Keys and their directions. Empty if the order is only by time, which `descending` then describes.
    order: list[tuple[Expr, str]] = field(default_factory=list)
    descending: bool = False
    # Each is a limit and an offset.
    row_limit: tuple[int, int] | None = None
    series_limit: tuple[int, int] | None = None
    # A part of the expected error message.
    error: str = ""

    @property
    def levels(self) -> list["Query"]:
        """This query and its subqueries, from the outside in."""
        return [self, *(self.subquery.levels if self.subquery else [])]

    @property
    def bounds(self) -> Range:
        """The time range, which the generator keeps within those of the outer queries."""
        return self.time_range or (self.outer.bounds if self.outer else ALL_TIME)

    @property
    def reads_ties(self) -> bool:
        """Whether the input rows of one group can share a timestamp, so that their order is unspecified."""
        inner = next((level for level in self.levels[1:] if level.aggregated), None)
        return bool(inner and (inner.parts or inner.tags != self.tags))

    def calls_any(self, functions: list[str]) -> bool:
        return any(call.function in functions for call in self.calls)
