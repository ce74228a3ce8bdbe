"""The parts of a generated query, which the generator fills in and the translators read."""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Literal

MINUTE = 60 * 10**9
HOUR = 60 * MINUTE
DAY = 24 * HOUR
Kind = Literal["float", "integer", "string", "boolean"]
Row = tuple[Any, ...]
# Includes the start and excludes the end.
Range = tuple[int, int]
ALL_TIME = (0, 2**62)
STEP_FUNCTIONS = ["increase", "rate"]
COUNTERS = [*STEP_FUNCTIONS, "time_weighted_mean", "time_weighted_sum"]
# The generator uses `integral` only with date parts in WHERE. Without them, InfluxDB is the oracle.
SCHEDULED = [*COUNTERS, "integral"]
# The constant fills.
NUMBERS = ["0", "-7"]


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
    is_tag: bool = False
    is_time: bool = False
    # Whether this is a key of SORDER BY that aggregates the result rows.
    is_of_rows: bool = False

    @property
    def numeric(self) -> bool:
        return self.kind in ("float", "integer")


@dataclass(frozen=True)
class Call:
    # Empty for the raw values below a transformation.
    function: str
    argument: Expr
    # The percentile, or the unit of a rate or an integral in seconds.
    parameter: int = 1
    # The maximum age of a held value, or 0.
    age: int = 0
    # The largest fall of a counter that is not a reset.
    tolerance: float = 0
    # Selects steps. In its SQL, `held_x` is the latest value of the field `x` before the row.
    condition: Expr | None = None
    # Whether the result applies to all values of a tag that the measurement lacks.
    is_repeated: bool = False


@dataclass(frozen=True)
class Window:
    """The arguments of `GROUP BY time()`, a period or a shift. Either `months` or `hours` is zero."""

    influxql: str
    months: int = 0
    hours: float = 0
    sql_offset: str = "0 days"

    @property
    def duration(self) -> int:
        return round(self.hours * 60) * MINUTE


@dataclass(frozen=True)
class Derived:
    """`time_of`, `total`, `shift` or a transformation, applied to the results of other calls."""

    function: str
    value: Expr
    # The length of a shift, or the period of a running total.
    length: Window | None = None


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
    # Set by `inheritance.resolve`: whether any level of the statement has an extension.
    extended: bool = False
    groups_by_wildcard: bool = False
    join: bool = False
    into: str = ""
    time_range: Range | None = None
    # An expression for the start of the time range, if it is not written as a number.
    start_text: str = ""
    # Set by `inheritance.resolve`. A transformation reads beyond the range of its results.
    read_range: Range = ALL_TIME
    result_range: Range = ALL_TIME
    # The AND terms of WHERE. Those that test only date parts form the schedule.
    where: list[Expr] = field(default_factory=list)
    schedule: list[Expr] = field(default_factory=list)
    window: Window | None = None
    parts: list[str] = field(default_factory=list)
    # The expressions of those `tags` that are computed.
    computed: dict[str, Expr] = field(default_factory=dict)
    fill: str = "null"
    carry_age: int = 0
    # In SQL, the result of call N is the column `aN`.
    calls: list[Call] = field(default_factory=list)
    # In SQL, these results are the columns `dN`.
    derived: list[Derived] = field(default_factory=list)
    # The arguments of `lag`. In SQL, the results are the columns `lN`.
    lags: list[Expr] = field(default_factory=list)
    # Whether a counter function reads this level, which groups it by stored series.
    is_by_stored_series: bool = False
    # Applies to the only call.
    transformation: str = ""
    columns: dict[str, Expr] = field(default_factory=dict)
    having: Expr | None = None
    # Keys and their directions. Empty if the order is only by time, which `descending` then describes.
    order: list[tuple[Expr, str]] = field(default_factory=list)
    descending: bool = False
    # Whether this level has something that InfluxDB refuses, or for which only InfluxDB is an oracle.
    needs_extension: bool = False
    # A query without windows, whose `order` has the keys of SORDER BY.
    ranking: "Query | None" = None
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
    def keys(self) -> str:
        """The SQL columns that identify a series."""
        return ", ".join(["series", *self.tags])

    @property
    def group(self) -> str:
        """The SQL columns that identify a row of aggregates."""
        return ", ".join([self.keys, "t", *(f"p{n}" for n in range(len(self.parts)))])

    @property
    def bounds(self) -> Range:
        """The time range, which the generator keeps within those of the outer queries."""
        return self.time_range or (self.outer.bounds if self.outer else ALL_TIME)

    @property
    def reads_ties(self) -> bool:
        """Whether the input rows of one group can share a timestamp, so that their order is unspecified."""
        inner = next((level for level in self.levels[1:] if level.aggregated), None)
        return bool(inner and (inner.parts or inner.tags != self.tags or self.computed))

    def calls_any(self, functions: list[str]) -> bool:
        return any(call.function in functions for call in self.calls)
