"""Translates function calls, fills and transformations to SQL.

The input has a row per point, and is not yet limited to the time range. The output has the columns `series`
(the name), the grouped tags, `t`, `pN` for each grouped date part, and `aN` for each call.
"""

from .calls import COUNTERS
from .data import TAGS
from .model import DAY, Call, Query
from .oracle import Oracle, part_sql

RANK = "[floor(count({v}) * {p} / 100 + 0.5)::BIGINT]"
# Each is null for a group without values. `arg_min` and `arg_max` skip null values.
FUNCTIONS = {
    "count": "nullif(count({v}), 0)", "sum": "sum({v})", "mean": "sum({v})::DOUBLE / count({v})",
    "median": "median({v})", "mode": "mode({v})", "spread": "max({v}) - min({v})", "stddev": "stddev({v})",
    "min": "min({v})", "max": "max({v})", "first": "arg_min({v}, t)", "last": "arg_max({v}, t)",
    "percentile": "list({v} ORDER BY {v})" + RANK,
}
SELECTOR_TIMES = {
    "min": "first(t ORDER BY {v}, t)", "max": "first(t ORDER BY {v} DESC, t)",
    "first": "min(t)", "last": "max(t)", "percentile": "list(t ORDER BY {v})" + RANK,
}
TRANSFORMATIONS = {
    "difference": "a0 - lag(a0) OVER w",
    "derivative": f"(a0 - lag(a0) OVER w) / (abs(t - lag(t) OVER w) / {DAY})",
    "moving_average": "(a0 + lag(a0) OVER w) / 2",
    "cumulative_sum": "sum(a0) OVER w",
}


class Aggregation:
    def __init__(self, oracle: Oracle, query: Query, source: str) -> None:
        self.query = query
        self.source = source
        self.keys = ", ".join(["series", *query.tags])
        self.direction = "DESC" if query.descending else "ASC"
        self.start, self.end = query.time_range or (0, 2**62)
        self.windows = f"(SELECT {self.start}::BIGINT lo, {self.end} hi)"
        if query.window:
            table = oracle.windows(query.window, query.zone)
            if query.transformation not in ("", "cumulative_sum"):
                # The range grows by the whole window that is read first.
                if query.descending:
                    self.end = oracle.run(f"SELECT min(hi) FROM {table} WHERE lo >= {self.end}")[0][0]
                else:
                    self.start = oracle.run(f"SELECT max(lo) FROM {table} WHERE hi <= {self.start}")[0][0]
            self.windows = f"(FROM {table} WHERE hi > {self.start} AND lo < {self.end})"
        self.in_window = f"{self.windows} ON t >= lo AND t < hi WHERE t >= {self.start} AND t < {self.end}"

    def sql(self) -> str:
        query = self.query
        sql = self.groups()
        unfilled = query.fill == "none" or (query.fill == "null" and (query.nested or query.into))
        if query.window and not query.parts and not unfilled:
            values = ", ".join(f"{self.filled(n, call)} AS a{n}" for n, call in enumerate(query.calls))
            sql = f"""
                WITH grouped AS MATERIALIZED ({sql}) SELECT {self.keys}, t, {values}
                FROM (SELECT *, lo AS t FROM (SELECT DISTINCT {self.keys} FROM grouped), {self.windows})
                LEFT JOIN grouped USING ({self.keys}, t)"""
        if query.transformation:
            sql = f"""
                FROM (SELECT {self.keys}, t, {TRANSFORMATIONS[query.transformation]} AS a0
                    FROM ({sql}) WHERE a0 IS NOT NULL
                    WINDOW w AS (PARTITION BY {self.keys} ORDER BY t {self.direction}))
                WHERE a0 IS NOT NULL"""
        return sql

    def groups(self) -> str:
        """Returns a row for each group in which any call has a value."""
        calls = dict(enumerate(self.query.calls))
        classic = {n: call for n, call in calls.items() if call.function not in COUNTERS}
        selects = [self.classic(classic)] if classic else []
        selects += [self.counter(n, call) for n, call in calls.items() if n not in classic]
        columns = [f"a{n}" for n in calls]
        if self.query.fill == "carry":
            selects.append(self.carried())
            columns += [f"carried{n}" for n in calls]
        if len(selects) == 1:
            return selects[0]
        values = ", ".join(f"max({column}) {column}" for column in columns)
        return f"SELECT {self.keys}, t, {values} FROM ({' UNION ALL BY NAME '.join(selects)}) GROUP BY ALL"

    def classic(self, calls: dict[int, Call]) -> str:
        query = self.query
        time = "lo"
        if len(query.calls) == 1 and not query.window and not query.parts:
            time = SELECTOR_TIMES.get(calls[0].function, "lo").format(v="arg0", p=calls[0].parameter)
        values = [
            FUNCTIONS[c.function].format(v=f"arg{n}", p=c.parameter) + f" a{n}" for n, c in calls.items()
        ]
        values += [f"{part_sql(part, query.zone)} p{n}" for n, part in enumerate(query.parts)]
        arguments = ", ".join(f"{call.argument.sql} AS arg{n}" for n, call in calls.items())
        present = " OR ".join(f"arg{n} IS NOT NULL" for n in calls)
        return f"""
            SELECT {self.keys}, {', '.join(values)}, {time} AS t
            FROM (SELECT {self.keys}, t, {arguments} FROM ({self.source}))
            JOIN {self.in_window} AND ({present}) GROUP BY ALL"""

    def counter(self, number: int, call: Call) -> str:
        stored = f"{self.keys}, stored_tags" if self.query.subquery else ", ".join(["series", *TAGS])
        points = f"""
            (SELECT {stored}, t, ({call.argument.sql})::DOUBLE v FROM ({self.source})) WHERE v IS NOT NULL
            WINDOW w AS (PARTITION BY {stored} ORDER BY t)"""
        if call.function == "time_weighted_mean":
            inner = self.query.subquery
            end = min(self.end, inner.time_range[1]) if inner and inner.time_range else self.end
            return f"""
                SELECT {self.keys}, lo AS t, sum(v * held) / sum(held) a{number} FROM (
                    SELECT *, least(next_t, hi, {end}) - greatest(t, lo, {self.start}) held
                    FROM (SELECT *, lead(t) OVER w next_t FROM {points}), {self.windows})
                WHERE held > 0 GROUP BY ALL"""
        divisor = f"(sum(t - old_t) / {call.parameter}e9)" if call.function == "rate" else "1"
        return f"""
            SELECT {self.keys}, lo AS t, sum(total) a{number} FROM (
                SELECT {stored}, lo, sum(CASE WHEN v < old_v THEN v ELSE v - old_v END) / {divisor} total
                FROM (SELECT *, lag(v) OVER w old_v, lag(t) OVER w old_t FROM {points})
                JOIN {self.in_window} AND old_t IS NOT NULL GROUP BY ALL)
            GROUP BY ALL"""

    def carried(self) -> str:
        """Returns the last raw value of each call's argument before each window."""
        arguments = [call.argument.sql for call in self.query.calls]
        values = ", ".join(f"arg_max({argument}, t) carried{n}" for n, argument in enumerate(arguments))
        present = " OR ".join(f"{argument} IS NOT NULL" for argument in arguments)
        return f"""
            SELECT {self.keys}, {values}, lo AS t FROM ({self.source})
            JOIN {self.windows} ON t < greatest(lo, {self.start}) WHERE {present} GROUP BY ALL"""

    def filled(self, number: int, call: Call) -> str:
        value = f"grouped.a{number}"

        def nearest(column: str, direction: str) -> str:
            return f"last_value({column} IGNORE NULLS) OVER (PARTITION BY {self.keys} ORDER BY t {direction})"

        match self.query.fill:
            case "null" if call.function == "count":
                # Stays null in a series in which only other calls have points.
                return f"coalesce({value}, 0 * max({value}) OVER (PARTITION BY {self.keys}))"
            case "null":
                return value
            case "previous":
                return nearest(value, self.direction)
            case "carry":
                return f"coalesce({value}, carried{number})"
            case "linear":
                position = f"CASE WHEN {value} IS NOT NULL THEN n END"
                x0, x1 = nearest(position, "ASC"), nearest(position, "DESC")
                y0, y1 = nearest(value, "ASC"), nearest(value, "DESC")
                return f"coalesce({value}, {y0} + ({y1} - {y0}) * (n - {x0}) / ({x1} - {x0}))"
            case constant:
                return f"coalesce({value}, {constant})"
