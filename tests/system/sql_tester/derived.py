"""Generates `time_of` and the functions of aggregates: totals, shifts and transformations."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from .calls import add_call, functions, step_condition, transform
from .expressions import nullable
from .model import (
    COUNTERS,
    DAY,
    STEP_FUNCTIONS,
    Derived,
    Expr,
    Precision,
    Query,
    Window,
)
from .scalars import Scalars

MONTH, YEAR = Window("1mo", 1), Window("1y", 12)
ONE_DAY, WEEK = Window("1d", hours=24), Window("1w", hours=168)
CALENDAR_PERIODS = [MONTH, Window("3mo", 3), YEAR, Window("1y, 3mo", 12, sql_offset="3 months")]
SHORT_PERIODS = [ONE_DAY, WEEK, Window("1w, 4d", hours=168, sql_offset="4 days"), MONTH]


def multiple(window: Window, count: int) -> Window:
    months, hours = window.months * count, window.hours * count
    return Window(f"{months}mo" if months else f"{round(hours * 60)}m", months, hours)


def shift_lengths(window: Window | None) -> list[Window]:
    if not window:
        return [Window("5h", hours=5), ONE_DAY, WEEK, MONTH, MONTH, YEAR]
    if window.hours and DAY % window.duration == 0:
        return [multiple(window, 1), multiple(window, 3), ONE_DAY, ONE_DAY, WEEK, MONTH, Window("7mo", 7)]
    return [multiple(window, count) for count in (1, 1, 2, 4, 12) if window.months * count <= 24]


def periods(window: Window) -> list[Window]:
    """Returns periods that consist of whole windows."""
    if window == MONTH:
        return CALENDAR_PERIODS
    divides_days = window.hours and DAY % window.duration == 0 and "," not in window.influxql
    if divides_days and 6 % window.hours == 0:
        return [ONE_DAY, Window("1d, 6h", hours=24, sql_offset="6 hours")]
    if divides_days:
        return SHORT_PERIODS
    period = multiple(window, 2 if window.months >= 12 else 3)
    _, comma, offset = window.influxql.partition(",")
    return [replace(period, influxql=period.influxql + comma + offset, sql_offset=window.sql_offset)]


def add_derived(query: Query, function: str, value: Expr, length: Window | None = None) -> Expr:
    """Adds a function of `value` to a query, and returns an expression for its result."""
    query.derived.append(Derived(function, value, length))
    text = f"{function}({value.influxql}{f', {length.influxql}' if length else ''})"
    sums_errors = function != "shift" and value.precision != Precision.EXACT
    precision = Precision.APPROXIMATE if sums_errors else value.precision
    return replace(value, influxql=text, sql=f"d{len(query.derived) - 1}", precision=precision)


def add_lag(query: Query, value: Expr) -> Expr:
    query.lags.append(nullable(value))
    return replace(value, influxql=f"lag({value.influxql})", sql=f"l{len(query.lags) - 1}", is_tag=False)


@dataclass
class Derivations:
    """Adds functions to an aggregate query. `argument` generates the argument of a call."""

    scalars: Scalars
    query: Query
    argument: Callable[[], Expr]
    # Returns the fields and the tags that can select the steps of an argument.
    operands: Callable[[Expr], tuple[list[Expr], list[Expr]]]

    def call(self, preferred: list[str] | None = None) -> Expr:
        random, argument = self.scalars.random, self.argument()
        names = functions(self.query, argument)
        names = [name for name in names if name in (preferred or [])] or names
        name, steps = random.choice(names), None
        if name in STEP_FUNCTIONS and random.random() < 0.5:
            steps = step_condition(self.scalars, self.query, *self.operands(argument))
        return add_call(random, self.query, name, argument, steps)

    def formula(self, value: Expr) -> Expr:
        """Returns an expression that uses `value`, and possibly another call."""
        count = len(self.query.calls)
        other = self.call()
        result = self.scalars.formula(value, [other])
        if other.influxql not in result.influxql:
            del self.query.calls[count:]
        return result

    def result(self, nested: bool = False, ranking: bool = False) -> Expr:
        """Returns a function of aggregates, or a plain call if the chosen function does not suit it."""
        query, random = self.query, self.scalars.random
        names = [] if ranking else ["total"] * 2
        if not query.parts:
            names += ["shift"] * 3 + ([] if query.fill == "carry" else ["time_of"] * 2)
            names += ["cumulative_sum", "transformation"] * 3 if query.window else []
        name = random.choice(names)
        if name == "time_of":
            return self.time_of()
        if not nested and random.random() < 0.2:
            value = self.result(nested=True, ranking=ranking)
        else:
            value = self.call(COUNTERS if name == "transformation" and random.random() < 0.5 else None)
        # A transformation of a plain call is InfluxDB's own, which `Query.transformation` describes.
        plain = value.sql.startswith("a") and not value.influxql.startswith(tuple(COUNTERS))
        if not value.huge and ((plain and name == "transformation") or random.random() < 0.2):
            value = self.formula(value)
        if name == "shift":
            return add_derived(query, name, value, random.choice(shift_lengths(query.window)))
        if value.huge or not value.numeric:
            return value
        if name == "total":
            total = replace(add_derived(query, name, value), kind="float")
            return self.scalars.arithmetic(value, total) if random.random() < 0.5 else total
        if name == "cumulative_sum" and query.window:
            return add_derived(query, name, value, random.choice(periods(query.window)))
        name, result = transform(random, query, value)
        return replace(result, sql=add_derived(query, name, value).sql)

    def time_of(self) -> Expr:
        query, random, argument = self.query, self.scalars.random, self.argument()
        # Ties and rounding must not decide which point is selected.
        selectors = ["first", "last"]
        selectors += ["min", "max"] if argument.precision != Precision.APPROXIMATE else []
        selectors += ["percentile"] if argument.influxql == "f" else []
        names = [name for name in functions(query, argument) if name in selectors]
        if not names:
            return self.call()
        result = add_derived(query, "time_of", add_call(random, query, random.choice(names), argument))
        result = Expr(result.influxql, result.sql, "integer", huge=True, is_time=True)
        draw = random.random()
        if draw < 0.25 and not query.outer:
            return self.scalars.age(result)
        return self.scalars.time_value(result, query.zone) if draw < 0.5 else result
