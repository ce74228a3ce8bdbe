"""Generates queries, avoiding those whose result is unspecified or depends on a complex InfluxDB quirk."""

from dataclasses import replace
from random import Random

from . import data
from .aggregates import TRANSFORMATIONS
from .calls import add_call, functions
from .expressions import Expressions, date_part, tag
from .model import DAY, HOUR, Expr, Precision, Query, Window
from .oracle import PARTS, ZONES

CALENDAR_WINDOWS = [
    *[Window("1mo", 1)] * 5, Window("3mo", 3), Window("5mo", 5), Window("1y", 12), Window("2y", 24),
    Window("1y, 3mo", 12, sql_offset="3 months"),
    Window("3mo, 1mo", 3, sql_offset="1 month"),
    Window("2mo, 14d6h", 2, sql_offset="14 days 6 hours"),
    Window("1mo, -6h", 1, sql_offset="-6 hours"),
    # In 2023, these times are skipped in Berlin and on Lord Howe, and repeated in New York and on Lord Howe.
    Window("1mo, 25d2h30m", 1, sql_offset="25 days 150 minutes"),
    Window("1mo, 2h15m", 1, sql_offset="135 minutes"),
    Window("1mo, 4d1h30m", 1, sql_offset="4 days 90 minutes"),
    Window("1mo, 1d1h45m", 1, sql_offset="1 day 105 minutes"),
]
FIXED_WINDOWS = [Window("12h", hours=12), Window("1w", hours=168), Window("30d", hours=720)]
ZONES_WITHOUT_CHANGES = ["UTC", "Asia/Kathmandu"]


def source_fields(query: Query) -> list[Expr]:
    if not query.subquery:
        return [Expr(name, name, kind, fields=(name,)) for name, kind in data.FIELDS.items()]
    return [Expr(n, n, c.kind, c.precision, (n,)) for n, c in query.subquery.columns.items()]


def source_tags(query: Query) -> list[Expr]:
    return [tag(name) for name in (query.subquery.tags if query.subquery else data.TAGS)]


def qualify(field: Expr, measurement: str) -> Expr:
    sql = f"CASE WHEN m = '{measurement}' THEN {field.sql} END"
    return replace(field, influxql=f"{measurement}.{field.influxql}", sql=sql)


class Generator:
    def __init__(self, random: Random, boundaries: dict[str, list[int]]) -> None:
        self.random = random
        self.boundaries = boundaries
        self.expressions = Expressions(random)

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def any_part(self, query: Query) -> Expr:
        return date_part(self.random.choice(list(PARTS)), query.zone)

    def query(self, target: str = "", nested: bool = False) -> Query:
        """Returns a random query. If it has an INTO clause, it writes to the measurement `target`."""
        tags = [name for name in data.TAGS if self.chance(0.45)]
        query = Query(self.random.choice(ZONES), [self.random.choice(data.MEASUREMENTS)], tags, nested)
        aggregated = self.chance(0.78)
        self.choose_source(query, aggregated)
        if (query.join or len(query.measurements) == 1) and self.chance(0.04):
            query.into = target
        if aggregated:
            self.choose_grouping(query)
        self.choose_time_range(query)
        self.choose_where(query)
        if aggregated:
            self.choose_aggregates(query)
        else:
            self.choose_raw_columns(query)
        if query.join:
            # A condition on a measurement that no function reads is an error.
            text = " ".join(column.influxql for column in query.columns.values())
            unread = [name for name in query.measurements if f"{name}." not in text]
            query.where = [
                term for term in query.where if not any(f"{name}." in term.influxql for name in unread)
            ]
        self.choose_order(query)
        self.choose_limits(query)
        return query

    def choose_source(self, query: Query, aggregated: bool) -> None:
        if not query.nested and self.chance(0.16):
            inner = self.query(nested=True)
            # Rows that are grouped by date parts share timestamps, so their order is unspecified.
            while inner.parts and not aggregated:
                inner = self.query(nested=True)
            query.subquery, query.tags = inner, inner.tags
            if aggregated and inner.fill in ("null", "none") and (inner.order or not inner.row_limit):
                query.tags = [name for name in inner.tags if self.chance(0.5)]
            if inner.parts or (inner.window and inner.window.months):
                inner.inherits_zone = self.chance(0.5)
            if inner.inherits_zone:
                query.zone = inner.zone
        elif self.chance(0.25):
            query.join = aggregated and self.chance(0.7)
            if query.join or not query.nested:
                query.measurements = self.random.sample(data.MEASUREMENTS, self.random.choice([2, 2, 3]))

    def choose_grouping(self, query: Query) -> None:
        inner = query.subquery
        # An aggregating subquery without windows would inherit those of the outer query.
        if self.chance(0.65) and not (inner and inner.calls and not inner.window):
            fixed = query.zone in ZONES_WITHOUT_CHANGES and not inner and self.chance(0.5)
            query.window = self.random.choice(FIXED_WINDOWS if fixed else CALENDAR_WINDOWS)
        if self.chance(0.15):
            query.parts = self.random.sample(list(PARTS), self.random.randint(1, 2))
            query.fill = self.random.choice(["null", "none"]) if query.window else "null"
        elif query.window and any(field.numeric for field in source_fields(query)):
            fills = ["null", "null", "none", "none", "0", "-7", "previous", "linear"]
            query.fill = self.random.choice(fills if inner else [*fills, "carry", "carry"])
            if query.window.months and query.fill != "carry" and not query.join and self.chance(0.15):
                query.transformation = self.random.choice(list(TRANSFORMATIONS))

    def choose_time_range(self, query: Query) -> None:
        if query.subquery:
            # Covers the start of every window of the subquery.
            if query.window:
                query.time_range = (data.START - 1300 * DAY, data.END + 30 * DAY)
        elif query.window or query.nested or self.chance(0.7):
            start, end = sorted(data.timestamp(self.random, self.boundaries[query.zone]) for _ in range(2))
            if query.window and query.window.hours:
                end = min(end, start + 40 * query.window.hours * HOUR)
            query.time_range = (start, max(end, start + DAY))

    def choose_where(self, query: Query) -> None:
        fields = source_fields(query)
        operands = [*fields, *source_tags(query) * 2, self.any_part(query), self.any_part(query)]
        for _ in range(self.random.choice([0, 0, 0, 1, 1, 2])):
            if query.join and self.chance(0.5):
                name = self.random.choice(query.measurements)
                term = self.expressions.comparison(qualify(self.random.choice(fields), name))
                query.where.append(replace(term, sql=f"(m != '{name}' OR {term.sql})"))
            else:
                query.where.append(self.expressions.condition(self.random.choice(operands), operands))

    def add_column(self, query: Query, column: Expr) -> None:
        name = f"{'x' if query.nested else 'v'}{len(query.columns)}"
        if column.influxql.startswith("CASE") and not query.nested and "case" not in query.columns:
            name = "case"
        query.columns[name] = column

    def derive(self, query: Query, value: Expr, values: list[Expr], others: list[Expr]) -> Expr:
        """Returns `value`, or an expression that uses it."""
        if self.chance(0.18):
            return self.expressions.case(value, values, others)
        if value.numeric and self.chance(0.6 if query.join else 0.15):
            right = self.random.choice([other for other in values if other.numeric])
            return self.expressions.arithmetic(value, right, query.nested)
        return value

    def choose_raw_columns(self, query: Query) -> None:
        fields, tags = source_fields(query), source_tags(query)
        for field in self.random.choices(fields, k=self.random.randint(1, 3)):
            self.add_column(query, self.derive(query, field, fields, [*tags, self.any_part(query)]))
        if self.chance(0.3):
            self.add_column(query, self.any_part(query))

    def call(self, query: Query) -> Expr:
        fields = source_fields(query)
        if query.transformation or query.fill not in ("null", "none", "previous", "carry"):
            fields = [field for field in fields if field.numeric]
        argument = self.random.choice(fields)
        # InfluxDB's fill(previous) copies a value from the preceding series if a call has no points at all.
        same_points = query.fill == "previous"
        if query.join:
            argument = qualify(argument, query.measurements[len(query.calls) % len(query.measurements)])
        elif same_points and query.calls:
            argument = query.calls[0].argument
        elif query.fill != "carry" and self.chance(0.12):
            others = [*source_tags(query), self.any_part(query)]
            case = self.expressions.case(argument, fields, others, numeric=True)
            present = " OR ".join(f"{name} IS NOT NULL" for name in case.fields)
            argument = replace(case, sql=f"CASE WHEN {present} THEN {case.sql} END")
        function = self.random.choice(functions(query, argument))
        return add_call(self.random, query, function, argument)

    def choose_aggregates(self, query: Query) -> None:
        count = 1 if query.transformation else self.random.choice([2, 2, 3] if query.join else [1, 1, 2, 3])
        results = [self.call(query) for _ in range(count)]
        tags = [tag(name) for name in query.tags]
        for result in results:
            self.add_column(query, self.derive(query, result, results, []))
        if not query.join and self.chance(0.15):
            if query.parts:
                self.add_column(query, replace(date_part(query.parts[0], query.zone), sql="p0"))
            elif query.time_range:
                self.add_column(query, self.any_part(query))
        if self.chance(0.25):
            operands = [replace(c, influxql=f'"{name}"') for name, c in query.columns.items()] + tags
            hidden = not query.transformation and self.chance(0.35)
            first = self.call(query) if hidden else self.random.choice(operands + results)
            query.having = self.expressions.condition(first, operands)
        # The stddev of one point is NaN, which only looks like null, so nothing else may use it.
        plain = query.fill in ("null", "none") and not (query.nested or query.into or query.transformation)
        if plain and query.calls[0].argument.numeric and self.chance(0.08):
            self.add_column(query, add_call(self.random, query, "stddev", query.calls[0].argument))

    def choose_order(self, query: Query) -> None:
        keys = [replace(column, influxql=f'"{name}"') for name, column in query.columns.items()]
        keys += [tag(name) for name in query.tags]
        keys += [Expr(f'"{part}"', f"p{n}") for n, part in enumerate(query.parts)]
        if not query.calls and not query.subquery:
            keys += [Expr(name, f"nullif({name}, '')") for name in data.TAGS if name not in query.tags]
        keys = [key for key in keys if key.precision != Precision.APPROXIMATE]
        if keys and self.chance(0.35):
            keys = self.random.sample(keys, self.random.randint(1, min(3, len(keys))))
            if self.chance(0.2):
                keys.insert(self.random.randint(0, len(keys)), Expr("time", "t"))
            query.order = [(key, self.random.choice(["", " ASC", " DESC", " DESC"])) for key in keys]
        elif not query.nested:
            # A subquery inherits the direction, which would change these results.
            inner = query.subquery
            directional = inner and (inner.row_limit or inner.transformation or inner.fill == "previous")
            query.descending = not directional and self.chance(0.25)

    def choose_limits(self, query: Query) -> None:
        # Classic LIMIT counts the rows of each call separately, and classic SLIMIT applies to each shard.
        filled = query.fill != "none" and not (query.nested or query.into)
        aligned = len(query.calls) < 2 or filled or query.order or query.having or query.parts
        if aligned and self.chance(0.5 if query.order else 0.2):
            offsets = [0] if query.calls and not (query.window or query.parts) else [0, 0, 1, 3]
            query.row_limit = (self.random.randint(1, 8), self.random.choice(offsets))
        if query.order and self.chance(0.4):
            offsets = [0, 0, 1, 2] if query.tags else [0]
            query.series_limit = (self.random.randint(1, 4), self.random.choice(offsets))
