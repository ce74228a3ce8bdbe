"""Finds the first difference between a response and the expected rows."""

import math
from itertools import groupby, zip_longest
from typing import Any

from .model import Precision, Query, Row

TOLERANCE = 1e-9
SCAN_LIMIT = "more than 64 functions"


def same_value(expected: Any, later: Any, actual: Any, approximate: bool) -> bool:
    if approximate and isinstance(expected, float) and type(actual) in (int, float):
        if isinstance(later, float):
            expected = sorted([expected, actual, later])[1]
        return math.isclose(expected, actual, rel_tol=TOLERANCE, abs_tol=TOLERANCE / 100)
    if isinstance(expected, float) and type(actual) is int:
        # JSON has only the shortest digits of a large float.
        actual = float(actual)
    return bool(expected == actual) and isinstance(expected, bool) == isinstance(actual, bool)


def difference(query: Query, rows: list[Row], later_rows: list[Row], result: dict[str, Any]) -> str | None:
    """`later_rows` is the result for a later `now()`. A float may lie anywhere between the two results."""
    if query.error:
        matches = query.error in result.get("error", "")
        return None if matches else f"expected an error with '{query.error}', got {str(result)[:200]}"
    # The scans of a subquery are repeated for each function of the outer query, up to a documented limit.
    if SCAN_LIMIT in result.get("error", "") and sum(bool(level.derived) for level in query.levels) > 1:
        return None
    if "error" in result:
        return f"error: {result['error']}"
    tags = sorted(query.tags + query.parts) if query.into else query.tags
    columns = ["time", *query.columns, *([] if query.into else query.parts)]
    approximate = [n in query.columns and query.columns[n].precision != Precision.EXACT for n in columns]
    width = 1 + len(tags)
    actual_series = iter(result.get("series", []))
    later = iter(later_rows if len(later_rows) == len(rows) else rows)
    for key, group in groupby(rows, lambda row: row[:width]):
        header = (key[0], dict(zip(tags, key[1:], strict=True)), columns)
        series = next(actual_series, None)
        actual_header = series and (series.get("name"), series.get("tags", {}), series["columns"])
        if series is None or header != actual_header:
            return f"expected series {header} with first row {next(group)[width:]}, got {actual_header}"
        pairs = zip_longest((list(row[width:]) for row in group), series.get("values", []))
        for number, (expected, actual) in enumerate(pairs):
            same_width = expected and actual and len(expected) == len(actual)
            if not same_width or not all(map(same_value, expected, next(later)[width:], actual, approximate)):
                return f"series {key}, row {number}: expected {expected}, got {actual}"
    if extra := next(actual_series, None):
        return f"unexpected series {extra.get('name')} {extra.get('tags', {})}: {extra.get('values', [])[:1]}"
    return None
