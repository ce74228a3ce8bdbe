"""Generates the function calls of a query whose source, grouping and fill are already chosen."""

import re
from dataclasses import replace
from random import Random

from .expressions import Expressions, date_part
from .model import (
    COUNTERS,
    DAY,
    HOUR,
    SCHEDULED,
    STEP_FUNCTIONS,
    Call,
    Expr,
    Kind,
    Precision,
    Query,
)
from .oracle import resolution

CARRIED = ["mean", "median", "min", "max", "first", "last"]
FLOAT_RESULTS = ["mean", "median", "stddev", *SCHEDULED]
AGES = [1, HOUR // 2, 7 * HOUR, DAY, 7 * DAY, 10 * DAY + 1, 31 * DAY, 400 * DAY]
# The oracle tests a schedule once for each slot of the time range. This allows two years of quarter hours.
SLOTS_MAX = 100_000
UNITS = [(1, ""), (3600, ", 1h"), (86400, ", 1d")]
TOLERANCES = [0, 0.25, 1, 2.5, 5, 20]


def counter_functions(query: Query) -> list[str]:
    """Returns the counter functions that a query accepts."""
    if query.parts or query.transformation or query.computed:
        return []
    # The rows of date part groups share timestamps, so their order is unspecified.
    if any(inner.parts for inner in query.levels[1:]):
        return []
    for inner in query.levels[1:]:
        if inner.calls:
            break
        if (inner.row_limit or inner.series_limit) and not inner.groups_by_wildcard:
            return []
    start, end = query.bounds
    if query.schedule and (end - start) // resolution(query.schedule) > SLOTS_MAX:
        return STEP_FUNCTIONS
    # An integral merges the series of a group.
    integrals = ["integral"] * 4 if query.schedule and not query.reads_ties else []
    return COUNTERS + STEP_FUNCTIONS + integrals


def functions(query: Query, argument: Expr) -> list[str]:
    """Returns the functions that have a specified result for an argument."""
    names = [*CARRIED, "count", "sum", "sum", "spread"] if argument.numeric else ["count", "first", "last"]
    plain = " " not in argument.influxql
    # Otherwise, a selector returns the time of its point, for which ties matter.
    grouped = query.window or query.parts
    if plain and argument.fields == ("k",):
        names += ["mode"] * 4
    if (plain and argument.fields == ("f",)) or (grouped and argument.numeric):
        names.append("percentile")
    excluded = ["first", "last"] if query.reads_ties else []
    if argument.precision == Precision.APPROXIMATE:
        excluded += [] if grouped else ["min", "max"]
    elif argument.numeric:
        names += counter_functions(query) * (3 if query.schedule or query.fill == "carry" else 1)
    if argument.huge and argument.kind == "float":
        excluded.append("spread")
    elif argument.huge and (query.outer or query.transformation):
        # The sum wraps, and huge values of both signs would then cancel or overflow.
        excluded.append("sum")
    if query.fill == "carry":
        names = [name for name in names if name in (*CARRIED, "mode", "time_weighted_mean")]
    if query.fill == "linear":
        # Interpolated integers are truncated, which magnifies rounding errors.
        names = [name for name in names if result_kind(name, argument) == "float"]
    return [name for name in names if name not in excluded]


def result_kind(function: str, argument: Expr) -> Kind:
    if function == "count":
        return "integer"
    return "float" if function in FLOAT_RESULTS else argument.kind


def result_precision(query: Query, function: str, argument: Expr) -> Precision:
    if query.fill == "linear" or function in ("stddev", "rate", "integral") or "weighted" in function:
        return Precision.APPROXIMATE
    if function == "count":
        return Precision.EXACT
    if argument.precision != Precision.EXACT or (argument.huge and function in FLOAT_RESULTS):
        return Precision.APPROXIMATE
    return Precision.ROUNDED if function == "mean" else Precision.EXACT


def step_condition(expressions: Expressions, query: Query, fields: list[Expr], tags: list[Expr]) -> Expr:
    random = expressions.random
    held = [replace(f, sql=re.sub(rf"\b{f.fields[0]}\b", f"held_{f.fields[0]}", f.sql)) for f in fields]
    parts = [date_part(part, query.zone) for part in ("hour", "dow", "month")]
    operands = random.choice([held, held, held + tags, held + parts, parts])
    numbers = [o for o in operands if o.numeric and not o.huge and o.precision != Precision.APPROXIMATE]
    if numbers and random.random() < 0.2:
        return expressions.some_quotient(numbers + [n for n in numbers if n.kind == "integer"] * 2)
    return expressions.condition(random.choice(operands), operands)


def as_argument(query: Query, value: Expr) -> Expr:
    """Limits an expression to the points that have any of its fields. All rows of computed results count."""
    if any(inner.calls or inner.lags for inner in query.levels[1:]):
        return value
    present = " OR ".join(f"{name} IS NOT NULL" for name in value.fields)
    return replace(value, sql=f"CASE WHEN {present} THEN {value.sql} END")


def add_call(random: Random, query: Query, function: str, argument: Expr, steps: Expr | None = None) -> Expr:
    """Adds a call to a query, and returns an expression for its result. `steps` is a counter's condition."""
    parameter, age, tolerance, suffix = 1, 0, 0.0, ""
    is_integral = function in ("integral", "time_weighted_sum")
    if function == "percentile":
        parameter = random.choice([5, 10, 25, 50, 75, 100])
        suffix = f", {parameter}"
    elif function == "rate" or is_integral:
        parameter, suffix = random.choice(UNITS[1:] if function == "time_weighted_sum" else UNITS)
    if function.startswith("time_weighted") and random.random() < 0.4:
        age = random.choice(AGES)
        suffix += f", {age}ns"
    if function in STEP_FUNCTIONS and random.random() < 0.4:
        tolerance = random.choice(TOLERANCES)
        suffix += f", {tolerance}" if suffix or function == "increase" else f", 1s, {tolerance}"
    if steps:
        suffix += f", {steps.influxql}"
    lacks_else = argument.influxql.count("CASE") > argument.influxql.count("ELSE")
    if function == "time_weighted_sum" and (lacks_else or re.search("(THEN|ELSE) NULL", argument.influxql)):
        # A point for which a CASE has no value ends the held value.
        argument = as_argument(query, replace(argument, sql=f"coalesce({argument.sql}, 0)"))
    call = Call(function, argument, parameter, age, tolerance, steps)
    if call not in query.calls:
        query.calls.append(call)
    text = f"{function}({argument.influxql}{suffix})" if function else argument.influxql
    kind, precision = result_kind(function, argument), result_precision(query, function, argument)
    # Points can be a nanosecond apart, so rates, like the derivatives of raw values, can be huge.
    huge = (argument.huge and function != "count") or (function == "rate" and query.outer is not None)
    huge |= is_integral and parameter < 86400
    return Expr(text, f"a{query.calls.index(call)}", kind, precision, huge=huge)


def transform(random: Random, query: Query, value: Expr) -> tuple[str, Expr]:
    """Returns the name of a transformation that suits `value`, and its result."""
    # As in InfluxDB, a moving average keeps a running sum, in which a huge float leaves its rounding error.
    names = ["cumulative_sum" if value.huge and value.kind == "float" else "moving_average"]
    if value.precision != Precision.APPROXIMATE:
        # Otherwise, rounding would decide whether a difference of zero is negative.
        names += ["non_negative_difference", "non_negative_derivative"] * 2
    if not value.huge:
        names += ["difference", "cumulative_sum"]
        if query.window or not (query.outer or value.precision == Precision.APPROXIMATE):
            names.append("derivative")
    name = random.choice(names)
    suffix = ", 1d" if "derivative" in name else ", 2" if name == "moving_average" else ""
    text = f"{name}({value.influxql}{suffix})"
    huge = value.huge or ("derivative" in name and not query.window)
    if suffix or value.precision != Precision.EXACT:
        return name, Expr(text, value.sql, "float", Precision.APPROXIMATE, huge=huge)
    return name, Expr(text, value.sql, value.kind, huge=huge)
