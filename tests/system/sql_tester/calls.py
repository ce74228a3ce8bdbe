"""Generates the function calls of a query whose source, grouping and fill are already chosen."""

from random import Random

from .data import TAGS
from .model import Call, Expr, Kind, Precision, Query

CARRIED = ["mean", "median", "min", "max", "first", "last"]
COUNTERS = ["increase", "rate", "time_weighted_mean"]
FLOAT_RESULTS = ["mean", "median", "stddev", *COUNTERS]


def functions(query: Query, argument: Expr) -> list[str]:
    """Returns the functions that have a specified result for an argument."""
    names = [*CARRIED, "count", "sum", "sum", "spread"] if argument.numeric else ["count", "first", "last"]
    if argument.fields == ("k",) and "CASE" not in argument.influxql:
        names += ["mode"] * 4
    if argument.fields == ("f",) and "CASE" not in argument.influxql:
        names += ["percentile"] * 3
    regrouped = query.subquery and (query.subquery.tags != query.tags or query.subquery.parts)
    if regrouped:
        # The rows of a group can share a timestamp.
        names = [name for name in names if name not in ("first", "last")]
    inner = query.subquery
    has_parts = query.parts or (inner and inner.parts)
    # Counter functions reject such a subquery.
    mixed = inner and not inner.calls and (inner.row_limit or inner.series_limit) and inner.tags != list(TAGS)
    if argument.precision == Precision.APPROXIMATE:
        names = [name for name in names if name not in ("min", "max")]
    elif argument.numeric and not (has_parts or mixed or query.transformation):
        # Without a time range, a time-weighted mean depends on now().
        names += COUNTERS if query.time_range or inner else COUNTERS[:2]
    if query.fill == "carry":
        names = [name for name in names if name in (*CARRIED, "mode", "time_weighted_mean")]
    if query.fill == "linear":
        # Interpolated integers are truncated, which magnifies rounding errors.
        names = [name for name in names if result_kind(name, argument) == "float"]
    return names


def result_kind(function: str, argument: Expr) -> Kind:
    if function == "count":
        return "integer"
    return "float" if function in FLOAT_RESULTS else argument.kind


def result_precision(query: Query, function: str, argument: Expr) -> Precision:
    if query.fill == "linear" or function in ("stddev", "rate", "time_weighted_mean"):
        return Precision.APPROXIMATE
    if function == "count":
        return Precision.EXACT
    if argument.precision != Precision.EXACT:
        return Precision.APPROXIMATE
    return Precision.ROUNDED if function == "mean" else Precision.EXACT


def add_call(random: Random, query: Query, function: str, argument: Expr) -> Expr:
    """Adds a call to a query, and returns an expression for its result."""
    parameter, suffix = 1, ""
    if function == "percentile":
        # From the median up, even a single point has a percentile.
        parameter = random.choice([50, 75, 100])
        suffix = f", {parameter}"
    elif function == "rate":
        parameter, suffix = random.choice([(1, ""), (3600, ", 1h"), (86400, ", 1d")])
    call = Call(function, argument, parameter)
    if call not in query.calls:
        query.calls.append(call)
    text = f"{function}({argument.influxql}{suffix})"
    kind, precision = result_kind(function, argument), result_precision(query, function, argument)
    if query.transformation:
        suffix = {"derivative": ", 1d", "moving_average": ", 2"}.get(query.transformation, "")
        text = f"{query.transformation}({text}{suffix})"
        if suffix or precision != Precision.EXACT:
            kind, precision = "float", Precision.APPROXIMATE
    return Expr(text, f"a{query.calls.index(call)}", kind, precision)
