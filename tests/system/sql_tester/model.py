"""The parts of a generated query, which the generator fills in and the translators read."""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Literal

HOUR = 3600 * 10**9
DAY = 24 * HOUR
Kind = Literal["float", "integer", "string", "boolean"]
Row = tuple[Any, ...]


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

    @property
    def numeric(self) -> bool:
        return self.kind in ("float", "integer")


@dataclass(frozen=True)
class Call:
    function: str
    argument: Expr
    # The percentile, or the unit of a rate in seconds.
    parameter: int = 1


@dataclass(frozen=True)
class Window:
    """The arguments of `GROUP BY time()`. Either `months` or `hours` is zero."""

    influxql: str
    months: int = 0
    hours: int = 0
    sql_offset: str = "0 days"


@dataclass
class Query:
    zone: str
    measurements: list[str]
    tags: list[str]
    nested: bool = False
    inherits_zone: bool = False
    subquery: "Query | None" = None
    join: bool = False
    into: str = ""
    # Includes the start and excludes the end.
    time_range: tuple[int, int] | None = None
    where: list[Expr] = field(default_factory=list)
    window: Window | None = None
    parts: list[str] = field(default_factory=list)
    fill: str = "null"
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
