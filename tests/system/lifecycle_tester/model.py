"""The values that a query may return, according to the guarantees in docs/guarantees.md. Does no I/O.

A model describes one measurement that one client changes, one request at a time. A timestamp identifies a
point. It has exactly one allowed value, unless its last change failed or may still be replicating.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

# The seconds after which a write must be visible through every node.
REPLICATION_DELAY = 5.0
# Enough series to give the shards of a group nearly equal shares.
SERIES = 1000

# None stands for an absent point.
Value = str | None
# A timestamp, a series and a value.
Row = tuple[int, str, str]

# InfluxQL's functions, over values in time order.
AGGREGATES: dict[str, Callable[[list[int]], float]] = {
    "count": len,
    "sum": sum,
    "mean": lambda values: sum(values) / len(values),
    "min": min,
    "max": max,
    "spread": lambda values: max(values) - min(values),
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
}
# The rounding error of a mean, relative to the largest value.
MEAN_TOLERANCE = 1e-12


def series_of(timestamp: int) -> str:
    return str(timestamp % SERIES)


class View(NamedTuple):
    """A server process and a monotonic time. A query has those of its start.

    A change has the process that must show it at once, and the time from which all others must.
    """

    process: int | None
    time: float


# A failed change may have been applied, but no query has to show it.
OPTIONAL = View(None, math.inf)


class Model:
    def __init__(self) -> None:
        self._versions: dict[int, list[tuple[Value, View]]] = {}

    def record(self, values: dict[int, Value], visibility: View) -> None:
        for timestamp, value in values.items():
            self._versions.setdefault(timestamp, []).append((value, visibility))

    def allowed(self, timestamp: int, view: View) -> set[Value]:
        values = set()
        for value, visibility in reversed(self._versions.get(timestamp, [])):
            values.add(value)
            if visibility.process == view.process or visibility.time <= view.time:
                return values
        return values | {None}

    def check_rows(self, span: range, view: View, rows: list[Row]) -> Iterator[str]:
        """Yields what is wrong with the response to a query for all points in `span`."""
        previous = span.start - 1
        for timestamp, series, _ in rows:
            if not previous < timestamp < span.stop or series != series_of(timestamp):
                yield f"unexpected, repeated or unordered row at {timestamp} in series {series}"
            previous = timestamp
        found = {timestamp: value for timestamp, _, value in rows}
        for timestamp in span:
            if found.get(timestamp) not in (allowed := self.allowed(timestamp, view)):
                expected = " or ".join(f"{value!s:.12}" for value in allowed)
                yield f"{found.get(timestamp)!s:.12} at {timestamp} instead of {expected}"

    def check_count(self, span: range, view: View, count: int) -> Iterator[str]:
        points = [self.allowed(timestamp, view) for timestamp in span]
        least, most = sum(None not in it for it in points), sum(it != {None} for it in points)
        if not least <= count <= most:
            yield f"a count of {count} instead of {least} to {most}"

    def integers(self, span: range, view: View) -> list[int] | None:
        """Returns the values in `span`, or None if any point has several allowed values."""
        points = [self.allowed(timestamp, view) for timestamp in span]
        if any(len(it) > 1 for it in points):
            return None
        return [int(value) for (value,) in points if value is not None]

    def check_aggregates(
        self, windows: list[range], view: View, functions: list[str], rows: list[list[Any]]
    ) -> Iterator[str]:
        """Yields what is wrong with a response of one row per nonempty window. Skips uncertain windows."""
        found = {row[0]: row[1:] for row in rows}
        if [row[0] for row in rows] != [window.start for window in windows if window.start in found]:
            yield "unexpected, repeated or unordered windows"
        for window in windows:
            values, results = self.integers(window, view), found.get(window.start)
            if values and results:
                for function, result in zip(functions, results, strict=True):
                    expected = AGGREGATES[function](values)
                    tolerance = MEAN_TOLERANCE * max(map(abs, values)) if function == "mean" else 0
                    if result is None or abs(result - expected) > tolerance:
                        yield f"a {function} of {result} at {window.start} instead of {expected}"
            elif values or (results and values is not None):
                yield f"{results} at {window.start} for the values {values}"
