"""Decides the zone, direction and time range in which each level of a finished query runs."""

from .influxql import CALENDAR, EXTENSION, uses
from .model import HOUR, Query, Range
from .oracle import Oracle


def resolve(oracle: Oracle, query: Query) -> None:
    passes_zone = uses(query, CALENDAR) or any(uses(inner, EXTENSION) for inner in query.levels[1:])
    for level in query.levels:
        start, end = level.bounds
        if outer := level.outer:
            level.descending = outer.descending and not level.order
            # Unless its range is narrower, a subquery reads as far as the outer query does.
            start = outer.read_range[0] if start == outer.bounds[0] else start
            end = outer.read_range[1] if end == outer.bounds[1] else end
            if level.omits_zone and not passes_zone:
                level.zone = "UTC"
        level.read_range, level.result_start = widened(oracle, level, start, end), start


def widened(oracle: Oracle, query: Query, start: int, end: int) -> Range:
    """Extends a time range by the window that a transformation needs for its first result."""
    if not query.window or query.transformation in ("", "cumulative_sum"):
        return start, end
    if length := query.window.hours * HOUR:
        return (start, end + length) if query.descending else (start - length, end)
    table = oracle.windows(query.window, query.zone)
    if query.descending:
        return start, oracle.run(f"SELECT min(hi) FROM {table} WHERE lo >= {end}")[0][0]
    return oracle.run(f"SELECT max(lo) FROM {table} WHERE hi <= {start}")[0][0], end
