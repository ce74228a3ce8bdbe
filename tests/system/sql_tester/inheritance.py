"""Decides the dialect, zone, direction and time range in which each level of a finished query runs."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

from .influxql import uses_extension
from .model import Query, Range
from .oracle import Oracle


def resolve(oracle: Oracle, query: Query) -> None:
    extended = any(map(uses_extension, query.levels))
    for level in query.levels:
        level.extended = extended
    if not extended:
        # In InfluxDB, a subquery inherits the direction, but not the zone.
        for inner in query.levels[1:]:
            inner.descending = query.descending
            if inner.omits_zone:
                inner.zone = "UTC"
    set_range(oracle, query, query.bounds)


def set_range(oracle: Oracle, query: Query, results: Range) -> None:
    query.result_range, query.read_range = results, widened(oracle, query, *results)
    if inner := query.subquery:
        # Unless its range is narrower, a subquery reads as far as the outer query does.
        start, end = inner.bounds
        start = query.read_range[0] if start == query.bounds[0] else start
        end = query.read_range[1] if end >= query.bounds[1] else end
        set_range(oracle, inner, (start, end))


def over_range(
    oracle: Oracle, query: Query, results: Range, move: Callable[[Range], Range] = lambda bounds: bounds
) -> Query:
    """Returns a copy of a query for another range. `move` changes the range in each level's WHERE."""
    levels = [replace(level, time_range=move(level.bounds)) for level in query.levels]
    for outer, inner in pairwise(levels):
        outer.subquery, inner.outer = inner, outer
    set_range(oracle, levels[0], results)
    return levels[0]


def by_stored_series(query: Query) -> Query:
    """Returns a query as its counter functions run it. Subqueries without calls inherit their grouping."""
    inner = query.subquery
    if not inner or inner.calls or not any(level.lags for level in inner.levels):
        return query
    return replace(query, subquery=replace(by_stored_series(inner), is_by_stored_series=True))


def widened(oracle: Oracle, query: Query, start: int, end: int) -> Range:
    """Extends a time range by the window that a transformation needs for its first result."""
    if not query.window or query.transformation in ("", "cumulative_sum"):
        return start, end
    if length := query.window.duration:
        return (start, end + length) if query.descending else (start - length, end)
    table = oracle.windows(query.window, query.zone)
    if query.descending:
        return start, oracle.run(f"SELECT min(hi) FROM {table} WHERE lo >= {end}")[0][0]
    return oracle.run(f"SELECT max(lo) FROM {table} WHERE hi <= {start}")[0][0], end
