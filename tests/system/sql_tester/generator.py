"""Generates queries, avoiding those whose result is unspecified or depends on a complex InfluxDB quirk."""

import re
from dataclasses import replace
from random import Random

from . import data
from .aggregates import FUNCTIONS
from .calls import AGES, add_call, as_argument, transform
from .derived import CALENDAR_PERIODS, SHORT_PERIODS, Derivations, add_derived, add_lag
from .expressions import combine, date_part, group_tag, square_root, tag
from .influxql import uses, uses_extension
from .joins import with_repetition
from .model import (
    ALL_TIME,
    COUNTERS,
    DAY,
    HOUR,
    NUMBERS,
    Expr,
    Precision,
    Query,
    Window,
)
from .oracle import PARTS, ZONES
from .scalars import MIXED, TIME, Scalars, truncate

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
SHORT_WINDOWS = [
    Window("12h", hours=12), *[Window("1d", hours=24)] * 3, Window("1w", hours=168), Window("17h", hours=17),
    # These start at times that some zone skips or repeats.
    Window("1d, 150m", hours=24, sql_offset="150 minutes"),
    Window("1d, 105m", hours=24, sql_offset="105 minutes"),
    Window("1d, -30m", hours=24, sql_offset="-30 minutes"),
    Window("12h, 2h", hours=12, sql_offset="2 hours"),
]
LONG_WINDOWS = [
    Window("1w", hours=168), Window("30d", hours=720),
    # Clocks change on Sundays.
    Window("1w, 3d", hours=168, sql_offset="3 days"),
    Window("1w, 3d2h15m", hours=168, sql_offset="3 days 135 minutes"),
]
# These are shorter than a clock change, as long, or a little longer.
HOURLY_WINDOWS = [
    *[Window("1h", hours=1)] * 3, Window("30m", hours=0.5), Window("45m", hours=0.75),
    Window("90m", hours=1.5), Window("2h", hours=2), Window("3h", hours=3),
    Window("1h, 15m", hours=1, sql_offset="15 minutes"), Window("2h, 30m", hours=2, sql_offset="30 minutes"),
]
SHORT_RANGE, HOURLY_RANGE = 20 * DAY, 2 * DAY
# The chance that a query reads a subquery, by its own depth.
NESTING = [0.33, 0.25, 0]
DIRECTIONS = ["", " ASC", " DESC", " DESC"]
# The share of statements that may use the features in `features.ADVANCED`.
ADVANCED_SHARE = 0.64


def stored_field(name: str) -> Expr:
    text = "state::field" if name == "state" else name
    return Expr(text, name, data.FIELDS[name], fields=(name,), huge=name == "huge")


RARE_FIELDS = [stored_field(name) for name in ("old", "state", "never")]
COMMON_FIELDS = [field for field in map(stored_field, data.FIELDS) if field not in [*RARE_FIELDS, MIXED]]
RARE_TAGS = [tag("rack"), Expr("state::tag", "state_tag", "string", is_tag=True)]


def source_fields(query: Query) -> list[Expr]:
    if not query.subquery:
        # As in InfluxDB, a field that the shards lack has no type, so it gives a raw outer query no rows,
        # and is not filled with a number. The oracle does not know about shards.
        needs_type = query.fill in NUMBERS or not all(level.aggregated for level in outer_queries(query))
        return COMMON_FIELDS if query.join or needs_type else COMMON_FIELDS * 3 + RARE_FIELDS
    return [replace(c, influxql=n, sql=n, fields=(n,)) for n, c in query.subquery.columns.items()]


def source_tags(query: Query) -> list[Expr]:
    if query.subquery:
        return [tag(name) for name in query.subquery.tags]
    return [tag(name) for name in data.TAGS if name not in query.computed] * 3 + RARE_TAGS


def common_tags(tags: list[Expr], measurements: list[str]) -> list[Expr]:
    return [t for t in tags if not any(t.sql in data.MISSING_TAGS.get(name, []) for name in measurements)]


def outer_queries(query: Query) -> list[Query]:
    """Returns the queries around a query, from the inside out."""
    return [query.outer, *outer_queries(query.outer)] if query.outer else []


def windows(query: Query) -> list[Window]:
    """Returns the windows that divide the widest time range around a query into few enough rows."""
    ranges = [level.time_range for level in [query, *outer_queries(query)] if level.time_range]
    start, end = ranges[-1]
    if end > data.FUTURE:
        return [window for window in CALENDAR_WINDOWS if window.months >= 12 or start >= data.FUTURE]
    if end - start <= HOURLY_RANGE and any(abs(start - time) <= HOURLY_RANGE for time in data.CLOCK_CHANGES):
        return HOURLY_WINDOWS * 2 + SHORT_WINDOWS
    if end - start <= SHORT_RANGE:
        return CALENDAR_WINDOWS[:1] + SHORT_WINDOWS
    return CALENDAR_WINDOWS + LONG_WINDOWS


def may_be_refused(query: Query, having: Expr) -> bool:
    """Returns whether HAVING may ask for a count of 0 in a query that cannot have one."""
    fills_counts = query.window and query.fill == "null" and not (query.into or query.parts)
    asks_for_zero = query.calls_any(["count"]) and re.search(r"( <?= 0| < 1| IN \(0)\b", having.influxql)
    return bool(asks_for_zero) and not fills_counts and query.fill not in NUMBERS


def qualify(field: Expr, measurement: str) -> Expr:
    sql = f"CASE WHEN m = '{measurement}' THEN {field.sql} END"
    return replace(field, influxql=f"{measurement}.{field.influxql}", sql=sql)


class Generator:
    def __init__(self, random: Random, boundaries: dict[str, list[int]]) -> None:
        self.random = random
        self.boundaries = boundaries
        self.is_advanced = self.chance(ADVANCED_SHARE)
        self.expressions = Scalars(random, null_tests=0.12 if self.is_advanced else 0)

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def advanced(self, probability: float) -> bool:
        return self.is_advanced and self.chance(probability)

    def some_parts(self, query: Query, count: int = 1) -> list[Expr]:
        names = [*PARTS, *["hour", "dow"] * 3]
        return [date_part(self.random.choice(names), query.zone) for _ in range(count)]

    def statement(self, target: str) -> Query:
        """Returns a random statement. If it has an INTO clause, it writes to the measurement `target`."""
        while True:
            query = self.query(target)
            needs_extension = any(level.needs_extension for level in query.levels)
            if not needs_extension or any(map(uses_extension, query.levels)):
                return query

    def query(self, target: str = "", outer: Query | None = None) -> Query:
        tags = [name for name in data.TAGS if self.chance(0.65 if outer else 0.45)]
        measurements = [self.random.choice(data.MEASUREMENTS)]
        aggregated = self.chance(0.62 if outer else 0.8)
        query = Query(self.random.choice(ZONES), measurements, tags, aggregated, outer)
        if outer and self.chance(0.7):
            query.zone, query.omits_zone = outer.zone, self.chance(0.7)
        windowed = aggregated and self.chance(0.65)
        self.choose_time_range(query, required=windowed or (aggregated and outer is not None))
        if windowed:
            query.window = self.random.choice(windows(query))
        elif aggregated:
            query.window = next((level.window for level in outer_queries(query) if level.window), None)
            query.inherits_window = query.window is not None
        self.choose_source(query)
        if (query.join or len(query.measurements) == 1) and self.chance(0.06):
            query.into = target
        if self.advanced(0.22):
            self.choose_computed_tags(query)
        if aggregated:
            self.choose_grouping(query)
        self.choose_where(query)
        self.choose_columns(query)
        if query.join:
            # A condition on a measurement that no function reads is an error.
            text = " ".join(column.influxql for column in query.columns.values())
            unread = [name for name in query.measurements if f"{name}." not in text]
            query.where = [
                term for term in query.where if not any(f"{name}." in term.influxql for name in unread)
            ]
        self.choose_order(query)
        if self.advanced(0.28 if query.tags else 0.04):
            self.choose_ranking(query)
        self.choose_limits(query)
        return query

    def choose_source(self, query: Query) -> None:
        if self.chance(NESTING[len(outer_queries(query))]):
            # Only an aggregate can read rows whose order is unspecified.
            allows_ties = any(level.aggregated for level in [query, *outer_queries(query)])
            while not query.subquery or (query.reads_ties and not allows_ties):
                query.subquery = self.query(outer=query)
                query.tags = [name for name in query.subquery.tags if self.chance(0.5)]
        elif self.chance(0.25):
            query.join = query.aggregated and self.chance(0.7)
            if query.join or not query.outer:
                query.measurements = self.random.sample(data.MEASUREMENTS, self.random.choice([2, 2, 3]))
            if query.join and self.chance(0.5):
                query.measurements[self.random.randrange(2)] = data.HOSTLESS
                query.tags = sorted({*query.tags, "host"}) if self.chance(0.7) else query.tags
            if query.join and self.chance(0.25):
                query.measurements[query.measurements[0] == data.HOSTLESS] = data.SITELESS
                query.tags = sorted({*query.tags, "site"}) if self.chance(0.7) else query.tags

    def choose_computed_tags(self, query: Query) -> None:
        if not query.aggregated and any(inner.aggregated for inner in query.levels):
            return
        operands = source_tags(query) + ([] if query.join else source_fields(query))
        operands = [o for o in operands if o.precision == Precision.EXACT and not o.huge]
        # These sort before, between and after the stored tags. The last replaces one.
        names = [f"{name}{len(query.levels)}" for name in ("bucket", "kind", "zone")]
        names += [] if query.subquery or "site" in query.tags else ["site"]
        for name in self.random.sample(names, self.random.choice([1, 1, 1, 2]) if operands else 0):
            key = self.expressions.group_key(self.random.choice(operands), operands)
            if self.chance(0.12):
                quarter = truncate(TIME, "quarter", query.zone)
                key = self.random.choice([quarter, date_part("dow", query.zone)])
            query.computed[name] = key
        query.tags = sorted([*query.tags, *query.computed])

    def choose_grouping(self, query: Query) -> None:
        if self.chance(0.12):
            query.parts = self.random.sample(list(PARTS), self.random.randint(1, 2))
            query.fill = self.random.choice(["null", "none"]) if query.window else "null"
        elif query.window and not query.inherits_window and any(f.numeric for f in source_fields(query)):
            fills = ["null", "null", "none", "none", "previous", "linear"]
            if not uses(query.levels[-1], "old|never|::field"):
                fills += NUMBERS
            fills += [] if query.subquery or query.computed else ["carry", "carry"]
            query.fill = self.random.choice(fills)
            if query.fill == "carry" and self.chance(0.5):
                query.carry_age = self.random.choice(AGES)

    def choose_time_range(self, query: Query, required: bool) -> None:
        random = self.random
        start, end = sorted(data.timestamp(random, self.boundaries[query.zone]) for _ in range(2))
        if query.bounds != ALL_TIME:
            first, last = query.bounds
            narrower = (max(first, start), min(last, end))
            if self.chance(0.5):
                overlaps = narrower[0] < narrower[1]
                query.time_range = narrower if overlaps and self.chance(0.5) else query.bounds
        elif required or self.chance(0.7):
            if self.chance(0.1):
                end = random.randrange(data.FUTURE + 50 * DAY, data.FUTURE_END)
                start = data.FUTURE + random.randrange(20 * DAY) if self.chance(0.2) else start
            elif self.chance(0.25):
                start = random.choice(data.BUSY) - random.randrange(8 * DAY)
                end = start + random.randrange(SHORT_RANGE)
            elif not query.outer and self.chance(0.2):
                change, query.zone = random.choice(list(data.CLOCK_CHANGES.items()))
                start = change + random.randrange(-12, 4) * HOUR // 2 + random.choice([0, 0, DAY])
                end = start + DAY + random.randrange(16) * HOUR // 2
            elif self.advanced(0.12):
                start, query.start_text = self.expressions.bound(start, query.zone)
            query.time_range = (start, max(end, start + DAY))

    def choose_where(self, query: Query) -> None:
        fields = source_fields(query)
        tags = source_tags(query)
        # A condition on a tag that one measurement lacks is an error, unless it names another.
        shared = common_tags(tags, query.measurements)
        operands = [*fields, *shared * 2]
        numbers = [f for f in fields if f.numeric and not f.huge and f.precision != Precision.APPROXIMATE]
        numbers += [number for number in numbers if number.kind == "integer"] * 2
        parts = self.some_parts(query, 2)
        if self.chance(0.08 if query.outer else 0.2):
            term = self.expressions.condition(self.random.choice(parts), parts)
            if self.chance(0.1):
                hours = date_part("hour", query.zone)
                term = self.expressions.quotient_comparison(hours, Expr("6", "6", "integer"))
            query.schedule.append(term)
        for _ in range(self.random.choice([0] * (12 if query.outer or query.subquery else 4) + [1, 1, 2])):
            if query.join and self.chance(0.5):
                name = self.random.choice(query.measurements)
                own = fields + common_tags(tags, [name])
                term = self.expressions.comparison(qualify(self.random.choice(own), name))
                query.where.append(replace(term, sql=f"(m != '{name}' OR {term.sql})"))
            elif numbers and self.chance(0.15):
                query.where.append(self.expressions.some_quotient(numbers))
                query.needs_extension = True
            else:
                operand = self.random.choice(operands)
                if self.advanced(0.2):
                    operand = self.expressions.scalar(operand, operands)
                term = self.expressions.condition(operand, operands)
                if self.chance(0.1):
                    # After AND, the date parts would belong to the schedule.
                    term = combine("({} OR {})", [term, self.expressions.condition(parts[0], parts)])
                query.where.append(term)

    def add_column(self, query: Query, column: Expr) -> None:
        name = f"{'x' if query.outer else 'v'}{len(query.columns)}"
        is_precise = column.numeric and not column.huge and column.precision != Precision.APPROXIMATE
        if is_precise and "date_part" not in column.influxql and self.chance(0.04):
            column = square_root(column)
        # InfluxDB passes on NaN, and truncates a quotient of integers.
        if (query.outer or query.into) and re.search(r"sqrt|stddev| / ", column.influxql):
            query.needs_extension = True
        if column.influxql.startswith("CASE") and not query.outer and "case" not in query.columns:
            name = "case"
        query.columns[name] = with_repetition(query, column)

    def derive(self, query: Query, value: Expr, values: list[Expr], others: list[Expr]) -> Expr:
        """Returns `value`, or an expression that uses it."""
        if self.advanced(0.1 if query.aggregated else 0.3):
            value = self.expressions.scalar(value, values + others)
        if self.chance(0.18):
            return self.expressions.case(value, values, others)
        if value.numeric and not value.huge and self.chance(0.6 if query.join else 0.15):
            right = self.random.choice([o for o in values if o.numeric and not o.huge] or [value])
            return self.expressions.arithmetic(value, right)
        return value

    def lag(self, query: Query, value: Expr) -> Expr:
        """Returns an expression that uses the previous `value`."""
        earlier = add_lag(query, value)
        if self.chance(0.15):
            earlier = add_lag(query, earlier)
        if value.numeric and not value.huge and self.chance(0.4):
            return self.expressions.arithmetic(value, earlier)
        return earlier

    def choose_columns(self, query: Query) -> None:
        numbers = [field for field in source_fields(query) if field.numeric]
        if query.aggregated:
            transformable = query.window and query.fill != "carry" and not (query.parts or query.join)
        else:
            transformable = not query.reads_ties
        if numbers and transformable and self.chance(0.4 if query.outer else 0.15):
            # Stands in until the argument is known.
            query.transformation = "difference"
        if query.aggregated:
            self.choose_aggregates(query)
        elif query.transformation:
            self.choose_raw_transformation(query, self.random.choice(numbers))
        else:
            self.choose_raw_columns(query)

    def choose_raw_transformation(self, query: Query, argument: Expr) -> None:
        if self.advanced(0.3):
            argument = as_argument(query, self.expressions.formula(argument, source_fields(query)))
        value = add_call(self.random, query, "", argument)
        if not value.huge and self.advanced(0.4):
            short = query.bounds[1] < data.FUTURE
            period = self.random.choice(CALENDAR_PERIODS + SHORT_PERIODS * short)
            query.transformation, value = "", add_derived(query, "cumulative_sum", value, period)
        else:
            query.transformation, value = transform(self.random, query, value)
        self.add_column(query, value)

    def choose_raw_columns(self, query: Query) -> None:
        fields, tags = source_fields(query), source_tags(query)
        for field in self.random.choices(fields, k=self.random.randint(1, 3)):
            self.add_column(query, self.derive(query, field, fields, tags + self.some_parts(query)))
        if not query.reads_ties and self.advanced(0.3):
            value = self.derive(query, self.random.choice(fields), fields, tags)
            self.add_column(query, self.lag(query, self.random.choice([value] * 6 + tags[:1] + [TIME])))
        if self.chance(0.3):
            self.add_column(query, self.some_parts(query)[0])
        if self.advanced(0.35):
            self.add_column(query, self.expressions.time_value(TIME, query.zone))
        if not query.outer and self.advanced(0.08):
            self.add_column(query, self.expressions.age(TIME))
        if not query.subquery and self.advanced(0.2):
            text = self.random.choice([MIXED, stored_field("txt")])
            self.add_column(query, self.expressions.conversion(text, numeric=False))
        start, end = query.bounds
        if start < data.LATE < end - 30 * DAY and not (query.subquery or query.outer) and self.chance(0.3):
            # The time range has the field, which takes precedence over the tag.
            state = replace(stored_field("state"), influxql="state")
            self.add_column(query, self.expressions.case(state, fields, tags))

    def argument(self, query: Query) -> Expr:
        fields = source_fields(query)
        if query.transformation or query.fill not in ("null", "none", "previous", "carry"):
            fields = [field for field in fields if field.numeric]
        argument = self.random.choice(fields)
        # InfluxDB's fill(previous) copies a value from the preceding series if a call has no points at all.
        same_points = query.fill == "previous"
        if query.join:
            name = query.measurements[len(query.calls) % len(query.measurements)]
            argument = qualify(argument, name)
            if query.fill != "carry" and self.advanced(0.15):
                formula = self.expressions.formula(argument, [qualify(field, name) for field in fields])
                argument = replace(formula, sql=qualify(as_argument(query, formula), name).sql)
        elif same_points and query.calls:
            argument = query.calls[0].argument
        elif query.fill != "carry" and self.chance(0.12):
            others = source_tags(query) + self.some_parts(query)
            argument = self.expressions.case(argument, fields, others, numeric=True)
            if self.advanced(0.3):
                argument = self.expressions.formula(argument, fields)
            argument = as_argument(query, argument)
        elif query.fill != "carry" and self.advanced(0.18):
            if not query.subquery and self.chance(0.2):
                text = self.random.choice([MIXED, stored_field("txt")])
                return self.expressions.conversion(text, numeric=True)
            argument = as_argument(query, self.expressions.formula(argument, fields))
        return argument

    def derivations(self, query: Query) -> Derivations:
        def operands(argument: Expr) -> tuple[list[Expr], list[Expr]]:
            fields = source_fields(query)
            if query.join:
                name = next(name for name in query.measurements if f"{name}." in argument.influxql)
                fields = [qualify(field, name) for field in fields]
            return fields, source_tags(query)

        return Derivations(self.expressions, query, lambda: self.argument(query), operands)

    def call(self, query: Query) -> Expr:
        if not query.transformation and self.advanced(0.4):
            return self.derivations(query).result()
        result = self.derivations(query).call()
        if query.transformation:
            query.transformation, result = transform(self.random, query, result)
        return result

    def choose_aggregates(self, query: Query) -> None:
        count = 1 if query.transformation else self.random.choice([2, 2, 3] if query.join else [1, 1, 2, 3])
        results = [self.call(query) for _ in range(count)]
        tags = [group_tag(query, name) for name in query.tags]
        for result in results:
            self.add_column(query, self.derive(query, result, results, []))
        lags = query.window and not query.parts
        if lags and self.advanced(0.2):
            value = self.derive(query, self.random.choice(results), results, [])
            self.add_column(query, self.lag(query, value))
        if not query.join and self.chance(0.15):
            if query.parts:
                self.add_column(query, replace(date_part(query.parts[0], query.zone), sql="p0"))
            elif query.time_range:
                self.add_column(query, self.some_parts(query)[0])
        if self.chance(0.1 if query.outer or query.subquery else 0.25):
            operands = [replace(c, influxql=f'"{name}"') for name, c in query.columns.items()] + tags
            hidden = not query.transformation and self.chance(0.35)
            first = self.call(query) if hidden else self.random.choice(operands + results)
            if lags and first not in operands and self.advanced(0.25):
                first = self.lag(query, first)
            first = first if first in operands else with_repetition(query, first, is_hidden=True)
            query.having = self.expressions.condition(first, operands)
            if may_be_refused(query, query.having):
                query.having = combine("({} OR {})", [query.having, self.expressions.comparison(first)])
        # The stddev of one point is NaN, which becomes null only in a result column.
        plain = query.fill in ("null", "none") and not query.transformation
        argument = query.calls[0].argument
        if plain and argument.numeric and not argument.huge and self.chance(0.08):
            self.add_column(query, add_call(self.random, query, "stddev", argument))

    def choose_order(self, query: Query) -> None:
        keys = [replace(column, influxql=f'"{name}"') for name, column in query.columns.items()]
        keys += [group_tag(query, name) for name in query.tags]
        keys += [Expr(f'"{part}"', f"p{n}") for n, part in enumerate(query.parts)]
        if not query.calls and not query.subquery:
            ungrouped = [name for name in [*data.TAGS, "rack"] if name not in query.tags]
            keys += [Expr(name, f"nullif({name}, '')") for name in ungrouped]
        keys = [key for key in keys if key.precision != Precision.APPROXIMATE]
        if keys and self.chance(0.2 if query.outer else 0.35):
            keys = self.random.sample(keys, self.random.randint(1, min(3, len(keys))))
            if self.chance(0.2):
                keys.insert(self.random.randint(0, len(keys)), Expr("time", "t"))
            query.order = [(key, self.random.choice(DIRECTIONS)) for key in keys]
        elif self.chance(0.15 if query.outer else 0.25):
            query.descending = True
            query.needs_extension |= query.outer is not None

    def column_key(self, query: Query, name: str) -> Expr:
        """Returns a key of SORDER BY that aggregates an output column."""
        column = query.columns[name]
        has_ties = query.parts or (query.reads_ties and not query.aggregated)
        names = ["count"] + ([] if has_ties else ["first", "last"])
        if column.numeric:
            names += ["min", "max"] * 2
            if column.precision == Precision.EXACT and not column.huge:
                names += ["sum", "mean", "median", "spread"]
        function = self.random.choice(names)
        precision = Precision.EXACT if function == "count" else column.precision
        sql = FUNCTIONS[function].format(v=f"({column.sql})")
        return Expr(f'{function}("{name}")', sql, precision=precision, is_of_rows=True)

    def choose_ranking(self, query: Query) -> None:
        ranking = Query(query.zone, query.measurements, query.tags, True, query.outer, query.subquery)
        ranking.join, ranking.computed, ranking.time_range = query.join, query.computed, query.time_range
        ranking.where, ranking.schedule = query.where, query.schedule
        derivations = self.derivations(ranking)
        # A name of the source takes precedence.
        stored = query.subquery.columns if query.subquery else {}
        columns = [name for name in query.columns if name not in stored]
        # The keys cannot read both columns and points.
        reads_columns = columns and self.chance(0.35)
        for _ in range(self.random.choice([1, 1, 2])):
            if query.tags and self.chance(0.15):
                key = group_tag(query, self.random.choice(query.tags))
            elif reads_columns:
                key = self.column_key(query, self.random.choice(columns))
            else:
                key = derivations.result(ranking=True) if self.chance(0.2) else derivations.call()
                if self.chance(0.15):
                    key = derivations.formula(key)
            if key.precision != Precision.APPROXIMATE:
                key = key if key.is_of_rows else with_repetition(ranking, key)
                ranking.order.append((key, self.random.choice(DIRECTIONS)))
        query.ranking = ranking if ranking.order else None

    def choose_limits(self, query: Query) -> None:
        if query.reads_ties and not query.aggregated:
            return
        # As in InfluxDB, LIMIT counts the rows of each call separately unless there is an extension.
        filled = query.fill != "none" and not (query.into or query.subquery)
        aligned = len(query.calls) < 2 or filled or query.order or query.having or query.parts
        if (aligned or query.derived) and self.chance(0.5 if query.order else 0.15):
            offsets = [0] if query.aggregated and not (query.window or query.parts) else [0, 0, 1, 3]
            query.row_limit = (self.random.randint(1, 8), self.random.choice(offsets))
            query.needs_extension |= query.outer is not None and len(query.calls) > 1
        # In other queries, SLIMIT also counts the series that have no rows, as in InfluxDB.
        extended = query.having or query.join or query.parts or query.fill == "carry" or query.computed
        counts_rows = extended or query.calls_any(COUNTERS)
        if self.chance(0.7 if query.ranking else 0.4 if query.order else 0.1 if counts_rows else 0):
            offsets = [0, 0, 1, 2] if query.tags else [0]
            query.series_limit = (self.random.randint(1, 4), self.random.choice(offsets))
        plain = not (query.subquery or query.order or query.ranking or query.computed)
        if query.outer and query.tags == list(data.TAGS) and plain:
            # The host determines the rare tags, so they add no groups.
            query.groups_by_wildcard = self.chance(0.5)
