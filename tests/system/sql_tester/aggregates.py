"""Translates function calls, fills and transformations to SQL.

The input has a row per point, and is not yet limited to the time range. The output has the columns `series`
(the name), the grouped tags, `t`, `pN` for each grouped date part, and `aN` for each call.
"""

import re

from .model import ALL_TIME, COUNTERS, DAY, SCHEDULED, Call, Expr, Query
from .oracle import Oracle, has_period, part_sql, resolution

# A last point that is further in the future is a forecast.
CLOCK_SKEW = 300 * 10**9
RANK = "[floor(count({v}) * {p} / 100 + 0.5)::BIGINT]"
# Each is null for a group without values. `arg_min` and `arg_max` skip null values.
FUNCTIONS = {
    "count": "nullif(count({v}), 0)", "sum": "sum({v})", "mean": "sum({v})::DOUBLE / count({v})",
    "median": "median({v})", "mode": "mode({v})", "spread": "max({v}) - min({v})", "stddev": "stddev({v})",
    "min": "min({v})", "max": "max({v})", "first": "arg_min({v}, t)", "last": "arg_max({v}, t)",
    "percentile": "list({v} ORDER BY {v})" + RANK,
}
# As in InfluxDB, a sum of integers wraps.
WRAPPED_SUM = f"(sum({{v}}) + {2**63}) % {2**64} - {2**63}"
SELECTOR_TIMES = {
    "min": "first(t ORDER BY {v}, t)", "max": "first(t ORDER BY {v} DESC, t)",
    "first": "min(t)", "last": "max(t)", "percentile": "list(t ORDER BY {v})" + RANK,
}
TRANSFORMATIONS = {
    "difference": "a0 - lag(a0) OVER w",
    "derivative": f"(a0 - lag(a0) OVER w) / (abs(t - lag(t) OVER w) / {DAY})",
    "moving_average": "(a0::DOUBLE + lag(a0) OVER w) / 2",
    "cumulative_sum": "sum(a0) OVER w",
}


def conjunction(terms: list[Expr]) -> str:
    return " AND ".join(term.sql for term in terms) or "true"


def and_terms(condition: Expr) -> list[Expr]:
    """Splits a condition on date parts. The generator nests AND and OR only in the right operand."""
    pattern = re.compile(r"\((.*?) (AND|OR) (.*)\)")
    text, sql = pattern.fullmatch(condition.influxql), pattern.fullmatch(condition.sql)
    if not text or not sql or text[2] == "OR":
        return [condition]
    return [Expr(text[1], sql[1]), *and_terms(Expr(text[3], sql[3]))]


def is_sample(term: Expr) -> bool:
    """Returns whether a term selects one minute or second, and thus removes the points of an integral."""
    is_equality = re.fullmatch(r"date_part\('\w+', time\) (= \d+|IN \(\d+\))", term.influxql)
    return bool(is_equality) and not has_period(term)


def selected(query: Query) -> str:
    """Returns the condition on a row's time. A subquery's window counts even if it starts too early."""
    start, end = query.read_range
    return conjunction(query.schedule) + ("" if query.subquery else f" AND t >= {start} AND t < {end}")


class Aggregation:
    def __init__(
        self, oracle: Oracle, query: Query, calls: dict[int, Call], sources: tuple[str, str], now: int
    ) -> None:
        """`sources` has the input of most calls, and that of the calls that follow stored series."""
        self.calls = calls
        self.query = query
        self.source, self.counter_source = sources
        self.now = now
        self.keys = query.keys
        self.direction = "DESC" if query.descending else "ASC"
        self.start, self.end = query.read_range
        self.forecast_start = min(now + CLOCK_SKEW + 1, self.start if self.start > now else ALL_TIME[1])
        self.windows = self.all_windows = f"(SELECT {self.start}::BIGINT lo, {self.end} hi)"
        self.in_window = f"CROSS JOIN {self.windows}"
        if query.window:
            table = self.all_windows = oracle.windows(query.window, query.zone)
            self.windows = f"(FROM {table} WHERE hi > {self.start} AND lo < {self.end})"
            self.in_window = f"JOIN {table if query.subquery else self.windows} ON t >= lo AND t < hi"
        self.in_window += f" WHERE {selected(query)}"

    def sql(self) -> str:
        query = self.query
        if not query.aggregated:
            argument = query.calls[0].argument.sql
            sql = f"SELECT *, {argument} a0 FROM ({self.source}) WHERE {selected(query)}"
        else:
            sql = self.groups()
        drops_empty = query.into or (query.outer and not query.extended)
        unfilled = query.fill == "none" or (query.fill == "null" and drops_empty)
        if query.window and not query.parts and not unfilled:
            values = ", ".join(f"{self.filled(n, call)} AS a{n}" for n, call in self.calls.items())
            sql = f"""
                WITH grouped AS MATERIALIZED ({sql}) SELECT {self.keys}, t, {values}
                FROM (SELECT DISTINCT {self.keys} FROM grouped) CROSS JOIN (SELECT lo t FROM {self.windows})
                FULL JOIN grouped USING ({self.keys}, t)"""
            if query.fill == "linear":
                sql += f" JOIN {self.all_windows} ON lo = t"
        reads_results = any(
            inner.calls or inner.order or inner.row_limit or inner.series_limit for inner in query.levels[1:]
        )
        return self.transformed(sql, reads_results) if query.transformation else sql

    def selected_times(self) -> str:
        """Returns the time of the point that the only call selects in each group, in the column `v`."""
        [call] = self.calls.values()
        time = SELECTOR_TIMES[call.function].format(v="arg", p=call.parameter)
        return f"""
            SELECT {self.keys}, {time} AS v, lo AS t
            FROM (SELECT {self.keys}, t, {call.argument.sql} AS arg FROM ({self.source}))
            {self.in_window} AND arg IS NOT NULL GROUP BY {self.keys}, lo HAVING v IS NOT NULL"""

    def transformed(self, sql: str, reads_results: bool) -> str:
        query = self.query
        name = query.transformation.removeprefix("non_negative_")
        if reads_results and query.read_range[0] < query.result_range[0]:
            # Of the rows before the first window, only the last counts.
            first = f"(SELECT max(lo) FROM {self.all_windows} WHERE lo <= {query.result_range[0]})"
            sql = f"""
                FROM ({sql}) WHERE a0 IS NOT NULL
                QUALIFY lead(t) OVER (PARTITION BY {self.keys} ORDER BY t) >= {first} OR t >= {first}"""
        return f"""
            FROM (SELECT {self.keys}, t, {TRANSFORMATIONS[name]} AS a0 FROM ({sql}) WHERE a0 IS NOT NULL
                WINDOW w AS (PARTITION BY {self.keys} ORDER BY t {self.direction}))
            WHERE a0 {'IS NOT NULL' if name == self.query.transformation else '>= 0'}"""

    def groups(self) -> str:
        """Returns a row for each group in which any call has a value."""
        calls = self.calls
        classic = {n: call for n, call in calls.items() if call.function not in SCHEDULED}
        selects = [self.classic(classic)] if classic else []
        selects += [self.counter(n, call) for n, call in calls.items() if n not in classic]
        columns = [f"a{n}" for n in calls]
        if self.query.fill == "carry" and classic:
            selects.append(self.carried(classic))
            columns += [f"carried{n}" for n in classic]
        if len(selects) == 1:
            return selects[0]
        values = ", ".join(f"max({column}) {column}" for column in columns)
        return f"SELECT {self.keys}, t, {values} FROM ({' UNION ALL BY NAME '.join(selects)}) GROUP BY ALL"

    def classic(self, calls: dict[int, Call]) -> str:
        query = self.query
        time = "lo"
        if len(query.calls) == 1 and not (query.window or query.parts or query.derived):
            [(n, call)] = calls.items()
            time = SELECTOR_TIMES.get(call.function, "lo").format(v=f"arg{n}", p=call.parameter)
        values = []
        for n, call in calls.items():
            wraps = call.function == "sum" and call.argument.huge and call.argument.kind == "integer"
            template = WRAPPED_SUM if wraps else FUNCTIONS[call.function]
            values.append(template.format(v=f"arg{n}", p=call.parameter) + f" a{n}")
        values += [f"{part_sql(part, query.zone)} p{n}" for n, part in enumerate(query.parts)]
        arguments = ", ".join(f"{call.argument.sql} AS arg{n}" for n, call in calls.items())
        present = " OR ".join(f"arg{n} IS NOT NULL" for n in calls)
        # A group with too few points for a percentile is empty.
        results = [f"a{n}" if c.function == "percentile" else f"max(arg{n})" for n, c in calls.items()]
        having = " OR ".join(f"{result} IS NOT NULL" for result in results)
        groups = ", ".join([self.keys, "lo", *(f"p{n}" for n in range(len(query.parts)))])
        return f"""
            SELECT {self.keys}, {', '.join(values)}, {time} AS t
            FROM (SELECT {self.keys}, t, {arguments} FROM ({self.source})) {self.in_window} AND ({present})
            GROUP BY {groups} {f'HAVING {having}' if query.calls_any(['percentile']) else ''}"""

    def counter(self, number: int, call: Call) -> str:
        stored = f"{self.keys}, stored_tags"
        chosen = f"chosen{number}" if call.condition else "true"
        points = f"""
            (SELECT {stored}, t, {call.argument.sql} AS v, {chosen} AS chosen FROM ({self.counter_source}))
            WHERE v IS NOT NULL WINDOW w AS (PARTITION BY {stored} ORDER BY t)"""
        if call.function == "integral":
            is_scheduled = any(map(has_period, self.query.schedule))
            return self.integral(number, call) if is_scheduled else self.thinned_integral(number, call)
        if call.function.startswith("time_weighted"):
            return self.time_weighted(number, call, points)
        steps = f"sum(CASE WHEN old_v - v > {call.tolerance} THEN v ELSE v - old_v END) FILTER (chosen)"
        total = f"coalesce({steps}, 0)::DOUBLE"
        if call.function == "rate":
            total = f"{steps} / (sum(t - old_t) FILTER (chosen) / {call.parameter}e9)"
        return f"""
            SELECT {self.keys}, lo AS t, sum(total) a{number} FROM (
                SELECT {stored}, lo, {total} total
                FROM (SELECT *, lag(v) OVER w old_v, lag(t) OVER w old_t FROM {points})
                {self.in_window} AND old_t IS NOT NULL AND chosen IS NOT NULL GROUP BY ALL)
            WHERE total IS NOT NULL GROUP BY ALL"""

    def slots(self, schedule: list[Expr]) -> str:
        """Returns the intervals from `slot_lo` to `slot_hi` that a schedule selects."""
        step = resolution(schedule)
        return f"""
            SELECT t slot_lo, t + {step} slot_hi
            FROM range({self.start // step * step}, {self.end}, {step}) r(t)
            WHERE {conjunction(schedule)}"""

    def integral(self, number: int, call: Call) -> str:
        """Cuts the line between two points of a group into pieces, each within a window and a slot."""
        in_range = "true" if self.query.subquery else f"t >= {self.start} AND t < {self.end}"
        terms = [term for condition in self.query.schedule for term in and_terms(condition)]
        sampled = conjunction([term for term in terms if is_sample(term)])
        slots = self.slots([term for term in terms if not is_sample(term)])
        lines = f"""
            SELECT *, lead(t) OVER w next_t, lead(v) OVER w next_v
            FROM (SELECT {self.keys}, t, ({call.argument.sql})::DOUBLE AS v FROM ({self.source}))
            WHERE v IS NOT NULL AND {in_range} AND {sampled}
            WINDOW w AS (PARTITION BY {self.keys} ORDER BY t)"""
        middle = "v + (next_v - v) * ((piece_lo - t) + (piece_hi - t)) / 2 / (next_t - t)"
        return f"""
            SELECT {self.keys}, lo AS t, fsum(area) / {call.parameter}e9 a{number} FROM (
                SELECT *, greatest(part_lo, slot_lo) piece_lo, least(part_hi, slot_hi) piece_hi,
                    ({middle}) * (piece_hi - piece_lo) area
                FROM (
                    SELECT *, greatest(t, lo) part_lo, least(next_t, hi) part_hi
                    FROM ({lines}) JOIN {self.windows} ON t < hi AND next_t > lo)
                JOIN ({slots}) ON slot_lo < part_hi AND slot_hi > part_lo)
            GROUP BY ALL"""

    def thinned_integral(self, number: int, call: Call) -> str:
        """As in InfluxDB, a line is cut only where its first window ends, and the rest counts in its last."""
        points = f"SELECT {self.keys}, t, ({call.argument.sql})::DOUBLE AS v FROM ({self.source})"
        cut = "least(hi, next_t)"
        before = f"(v + (next_v - v) * ({cut} - t) / 2 / (next_t - t)) * ({cut} - t)"
        after = "(v + (old_v - v) * (t - old_hi) / 2 / (t - old_t)) * (t - old_hi)"
        return f"""
            SELECT {self.keys}, lo AS t, fsum(area) / {call.parameter}e9 a{number} FROM (
                SELECT *, lead(t) OVER w next_t, lead(v) OVER w next_v,
                    lag(t) OVER w old_t, lag(v) OVER w old_v, lag(hi) OVER w old_hi,
                    CASE WHEN next_t IS NULL THEN 0 ELSE {before} END
                    + CASE WHEN old_hi < t THEN {after} ELSE 0 END AS area
                FROM ({points}) {self.in_window} AND v IS NOT NULL
                WINDOW w AS (PARTITION BY {self.keys} ORDER BY t))
            GROUP BY {self.keys}, lo HAVING bool_or(next_t IS NOT NULL OR t != lo OR area != 0)"""

    def time_weighted(self, number: int, call: Call, points: str) -> str:
        query = self.query
        # A subquery's transformation may read further, but its results end with its own range.
        end = min([query.read_range[1], *(level.result_range[1] for level in query.levels[1:])])
        if end >= ALL_TIME[1] and self.start < self.now:
            end = self.now
        # Without an end or a maximum age, the last value of a forecast has no weight.
        forecast_end = end if end < ALL_TIME[1] or call.age or query.carry_age else "t"
        following = f"""
            CASE WHEN lead(t) OVER w < {end} THEN lead(t) OVER w
            WHEN t >= {self.forecast_start} THEN {forecast_end} ELSE {self.now} END"""
        ends = [following, *(f"t + {age}" for age in (call.age, query.carry_age) if age)]
        whole_range = f"SELECT {self.start} slot_lo, {end} slot_hi"
        slots = self.slots(query.schedule) if query.schedule else whole_range
        divisor = "sum(held)" if call.function == "time_weighted_mean" else f"{call.parameter}e9"
        return f"""
            SELECT {self.keys}, lo AS t, sum(v::DOUBLE * held) / {divisor} a{number} FROM (
                SELECT *, least(held_hi, slot_hi) - greatest(held_lo, slot_lo) held FROM (
                    SELECT *, greatest(t, lo, {self.start}) held_lo, least(expiry, hi, {end}) held_hi
                    FROM (SELECT *, least({', '.join(ends)}) expiry FROM {points}), {self.windows}
                    WHERE held_lo < held_hi)
                JOIN ({slots}) ON slot_lo < held_hi AND slot_hi > held_lo)
            GROUP BY ALL"""

    def carried(self, calls: dict[int, Call]) -> str:
        """Returns the last raw value of each call's argument before each window, if it still holds."""
        start = f"greatest(lo, {self.start})"
        recent = f"{start} < t + {self.query.carry_age}" if self.query.carry_age else "true"
        holds = f"({start} <= greatest(newest, {self.now}) OR newest >= {self.forecast_start})"
        newest = f"max(t) FILTER (t < {self.end}) OVER (PARTITION BY {self.keys})"
        return " UNION ALL BY NAME ".join(
            f"""
            SELECT {self.keys}, arg_max(arg, t) carried{n}, lo AS t FROM (
                SELECT {self.keys}, t, {call.argument.sql} AS arg, {newest} newest
                FROM ({self.source}) WHERE arg IS NOT NULL AND {conjunction(self.query.schedule)})
            JOIN {self.windows} ON t < {start} WHERE {recent} AND {holds} GROUP BY ALL"""
            for n, call in calls.items()
        )

    def filled(self, number: int, call: Call) -> str:
        value = f"grouped.a{number}"

        def nearest(column: str, direction: str) -> str:
            return f"last_value({column} IGNORE NULLS) OVER (PARTITION BY {self.keys} ORDER BY t {direction})"

        match self.query.fill:
            case "null" if call.function == "count":
                # Stays null before the range, and in a series in which only other calls have points.
                zero = f"0 * max({value}) OVER (PARTITION BY {self.keys})"
                first = f"(SELECT min(lo) FROM {self.windows})"
                return f"coalesce({value}, CASE WHEN t >= {first} THEN {zero} END)"
            case "null":
                return value
            case "previous":
                return nearest(value, self.direction)
            case "carry":
                return value if call.function in COUNTERS else f"coalesce({value}, carried{number})"
            case "linear":
                # As in InfluxDB, the position of a fixed window is its start divided by its length.
                length = self.query.window.duration if self.query.window else 0
                x = f"(t // {length})" if length else "n"
                position = f"CASE WHEN {value} IS NOT NULL THEN {x} END"
                x0, x1 = nearest(position, "ASC"), nearest(position, "DESC")
                y0, y1 = nearest(value, "ASC"), nearest(value, "DESC")
                return f"coalesce({value}, {y0} + ({y1} - {y0}) * ({x} - {x0}) / ({x1} - {x0}))"
            case constant:
                return f"coalesce({value}, {constant})"
