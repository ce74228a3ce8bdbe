"""Generates CAST, coalesce, time values and computed tags, in InfluxQL and SQL at once."""

import time
from dataclasses import replace

from . import clock
from .expressions import Expressions, combine, nullable
from .model import DAY, HOUR, Expr, Kind, Precision
from .oracle import NOW

TIME = Expr("time", "t", "integer", huge=True, is_time=True)
CURRENT_TIME = replace(TIME, influxql="now()", sql=NOW)
# It is text in some shards and a float in others, so it is only read through CAST.
MIXED = Expr("mixed", "mixed", "string", fields=("mixed",))
UNITS = ["year", "quarter", "month", "week", "day", "day", "hour", "hour", "minute", "second"]
MONTHS = {"- 1mo": -1, "+ 1mo": 1, "- 7mo": -7, "+ 1y": 12, "- 1y": -12}


def cast(value: Expr, kind: Kind) -> Expr:
    number = "parse_number({0})" if value.kind == "string" else "({0})::DOUBLE"
    sql = {
        "float": number,
        "integer": f"TRY_CAST(trunc({number}) AS BIGINT)",
        "string": "format_float({0})" if value.kind == "float" else "({0})::VARCHAR",
        "boolean": f"({number} != 0)",
    }[kind]
    return combine(f"CAST({{}} AS {kind})", [value], kind, sql)


def truncate(value: Expr, unit: str, zone: str) -> Expr:
    sql = {
        "second": f"round_down({value.sql}, {clock.SECOND})",
        "minute": f"round_down({value.sql}, {60 * clock.SECOND})",
        "hour": f"hour_start({value.sql}, '{zone}')",
    }.get(unit, f"unit_start('{unit}', {value.sql}, '{zone}')")
    return replace(value, influxql=f"date_trunc('{unit}', {value.influxql})", sql=sql)


class Scalars(Expressions):
    def conversion(self, value: Expr, numeric: bool) -> Expr:
        kinds: list[Kind] = ["float", "integer"]
        if not numeric:
            # DuckDB prints very small quotients with an exponent.
            kinds += ["boolean", "string"] if value.precision == Precision.EXACT else ["boolean"]
        result = cast(value, self.random.choice(kinds))
        if result.kind == "integer" and self.random.random() < 0.25:
            text = f"CAST(CAST({value.influxql} AS unsigned) AS integer)"
            return replace(result, influxql=text, sql=f"TRY_CAST({result.sql} AS UBIGINT)::BIGINT")
        return result

    def coalesce(self, value: Expr, others: list[Expr]) -> Expr:
        others = [o for o in others if o.kind == value.kind or (o.numeric and value.numeric)]
        operands = [value, *self.random.sample(others, min(len(others), self.random.randrange(3)))]
        # A field that was never stored has no type, so the literal has to provide it.
        kind = "float" if any(operand.kind == "float" for operand in operands) else value.kind
        if len(operands) == 1 or self.random.random() < 0.5 or any(o.sql == "never" for o in operands):
            operands.append(self.literal(kind))
        return combine(f"coalesce({', '.join(['{}'] * len(operands))})", list(map(nullable, operands)), kind)

    def scalar(self, value: Expr, others: list[Expr], numeric: bool = False) -> Expr:
        """Returns a CAST or coalesce of `value`, unless it is huge. It may also read `others`."""
        if value.huge:
            return value
        others = [other for other in others if not other.huge]
        converts = self.random.random() < 0.5 or (numeric and not value.numeric)
        if converts and value.precision != Precision.APPROXIMATE:
            result = self.conversion(value, numeric)
        else:
            result = self.coalesce(value, others)
        return self.scalar(result, others, numeric) if self.random.random() < 0.2 else result

    def formula(self, value: Expr, others: list[Expr]) -> Expr:
        """Returns a numeric expression that uses `value`."""
        if value.huge or not value.numeric or self.random.random() < 0.4:
            return self.scalar(value, others, numeric=True)
        numbers = [other for other in others if other.numeric and not other.huge]
        return self.arithmetic(value, self.random.choice([*numbers, self.literal(value.kind)]))

    def time_value(self, value: Expr, zone: str) -> Expr:
        """Returns another time, or a duration, that is computed from a time."""
        draw = self.random.random()
        if draw < 0.35:
            text, months = self.random.choice(list(MONTHS.items()))
            sql = f"add_months({value.sql}, {months}, '{zone}')"
            value = replace(value, influxql=f"({value.influxql} {text})", sql=sql)
        start = truncate(value, self.random.choice(UNITS), zone)
        if draw < 0.75:
            return value if draw < 0.25 else start
        hours = combine("(({} - {}) / 1h)", [value, start], "float", f"(({{}} - {{}}) / {HOUR})")
        return replace(hours, precision=Precision.ROUNDED)

    def age(self, value: Expr) -> Expr:
        days = combine("(({} - {}) / 1d)", [CURRENT_TIME, value], "float", f"(({{}} - {{}}) / {DAY})")
        return replace(days, precision=Precision.APPROXIMATE, huge=True)

    def bound(self, near: int, zone: str) -> tuple[int, str]:
        """Returns the start of the day or month of a time, and an expression for it."""
        day = clock.local(near, zone).replace(hour=0, minute=0, second=0)
        if self.random.random() < 0.4:
            return clock.instant(day), f"date_trunc('day', {near})"
        months = clock.month_number(day) - clock.month_number(clock.local(time.time_ns(), zone))
        text = f"date_trunc('month', now() {'-' if months < 0 else '+'} {abs(months)}mo)"
        return clock.instant(day.replace(day=1)), text

    def group_key(self, value: Expr, others: list[Expr]) -> Expr:
        """Returns an expression with few values. The operands must be exact and not huge."""
        draw = self.random.random()
        if draw < 0.2:
            return self.case(value, [value], others)
        if draw < 0.45:
            value = self.scalar(value, others)
        if not value.numeric or (value.kind == "integer" and draw > 0.7):
            return value
        width = self.random.choice([2.5, 10, 10, 50])
        return combine(f"floor({{}} / {width}) * {width}", [value], "float")
