"""Translates the calls that some expressions use, and the functions of those calls, to SQL.

A function that needs another time range is computed by a copy of the query, and joined to the other results.
The output is that of `aggregates`, with a column `dN` for each function of aggregates.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from .aggregates import Aggregation
from .clock import counterpart, shifted_bound
from .inheritance import by_stored_series, over_range, widened
from .joins import is_total, lacking_tags
from .model import ALL_TIME, DAY, NUMBERS, Derived, Expr, Query, Range, Window
from .oracle import Oracle


def references(query: Query, expressions: list[Expr], prefix: str) -> list[int]:
    """Returns the numbers of the columns `aN` or `dN` that expressions use, directly or in a total."""
    text = " ".join(expression.sql for expression in expressions)
    for number, derived in reversed(list(enumerate(query.derived))):
        if derived.function == "total" and re.search(rf"\bd{number}\b", text):
            text += " " + derived.value.sql
    return sorted({int(number) for number in re.findall(rf"\b{prefix}(\d+)\b", text)})


def is_point_time(query: Query, column: str) -> bool:
    """Returns whether a column is computed from `time_of`."""
    if not column.startswith("d"):
        return False
    derived = query.derived[int(column[1:])]
    inputs = references(query, [derived.value], "d")
    return derived.function == "time_of" or any(is_point_time(query, f"d{n}") for n in inputs)


def filled(query: Query, column: str) -> str:
    """A constant or previous fill also replaces a function's own nulls, but a constant is no time."""
    value = f"max({column})"
    if query.fill == "previous":
        direction = "DESC" if query.descending else "ASC"
        return f"last_value({value} IGNORE NULLS) OVER (PARTITION BY {query.keys} ORDER BY t {direction})"
    is_constant = query.fill in NUMBERS and not is_point_time(query, column)
    return f"coalesce({value}, {query.fill})" if is_constant else value


def union(parts: list[str]) -> str:
    return " UNION ALL BY NAME ".join(f"({part})" for part in parts)


def merged(query: Query, parts: list[str], values: list[str]) -> str:
    """Combines the rows that several parts have for the same group. `values` are aggregates of these."""
    return f"SELECT {query.group}, {', '.join(values)} FROM ({union(parts)}) GROUP BY {query.group}"


def with_total(rows: str, value: str, name: str) -> str:
    return f"SELECT *, sum(({value})::DOUBLE) OVER (PARTITION BY series, t) {name} FROM ({rows})"


@dataclass
class Results:
    oracle: Oracle
    # Returns the SQL for the input of a query.
    source: Callable[[Query], str]
    now: int

    def aggregation(self, query: Query, numbers: list[int]) -> Aggregation:
        calls = {number: query.calls[number] for number in numbers}
        source, for_counters = self.source(query), by_stored_series(query)
        counter_source = source if for_counters is query else self.source(for_counters)
        return Aggregation(self.oracle, query, calls, (source, counter_source), self.now)

    def sql(self, query: Query, expressions: list[Expr]) -> str:
        """Copies the repeated results to each group that another result has."""
        columns = [f"{prefix}{n}" for prefix in "ad" for n in references(query, expressions, prefix)]
        inputs = [column for column in columns if not is_total(query, column)]
        lacking = lacking_tags(query, inputs)
        if not lacking:
            return self.joined(query, expressions)
        own = self.joined(query, [Expr("", column) for column in inputs if column not in lacking])
        date_parts = [f"p{n}" for n in range(len(query.parts))]
        parts = ["FROM own"]
        for tags in sorted(set(lacking.values())):
            coarse = replace(query, tags=[name for name in query.tags if name not in tags])
            rows = self.joined(coarse, [Expr("", column) for column in lacking if lacking[column] == tags])
            parts.append(f"""
                FROM ({rows}) JOIN (SELECT DISTINCT {', '.join([query.keys, *date_parts])} FROM own)
                USING ({', '.join([coarse.keys, *date_parts])})""")
        values = [f"{filled(query, column)} {column}" for column in inputs]
        sql = f"WITH own AS MATERIALIZED ({own}) {merged(query, parts, values)}"
        for column in columns:
            if is_total(query, column):
                sql = with_total(sql, query.derived[int(column[1:])].value.sql, column)
        return sql

    def joined(self, query: Query, expressions: list[Expr]) -> str:
        calls = references(query, expressions, "a")
        # An integral has no rows for empty windows. It is filled only where another call has a row.
        integrals = [n for n in calls if query.calls[n].function == "integral"]
        others = [n for n in calls if n not in integrals]
        derived = {n: query.derived[n] for n in references(query, expressions, "d")}
        joined = {n: function for n, function in derived.items() if function.function != "total"}
        parts = [self.aggregation(query, others).sql()] if others else []
        parts += [self.aggregation(query, integrals).groups()] if integrals else []
        parts += [f"SELECT {query.keys}, t, v d{n} FROM ({self.part(query, joined[n])})" for n in joined]
        sql = parts[0]
        if len(parts) > 1 or len(integrals) > 1 or (joined and query.window):
            columns = [*(f"a{n}" for n in calls), *(f"d{n}" for n in joined)]
            values = [f"{filled(query, column)} {column}" for column in columns]
            sql = merged(query, parts, values)
        for n in sorted(derived.keys() - joined.keys()):
            sql = with_total(sql, derived[n].value.sql, f"d{n}")
        return sql

    def values(self, query: Query, value: Expr, name: str = "v") -> str:
        return f"SELECT {query.keys}, t, {value.sql} AS {name} FROM ({self.sql(query, [value])})"

    def part(self, query: Query, derived: Derived) -> str:
        """Returns the rows of one function, with its result in the column `v`."""
        value = derived.value
        if derived.function == "time_of":
            return self.aggregation(query, references(query, [value], "a")).selected_times()
        if derived.length:
            translate = self.shifted if derived.function == "shift" else self.running_total
            return translate(query, value, derived.length)
        outer = replace(query, transformation=derived.function)
        outer.read_range = widened(self.oracle, outer, *query.read_range)
        inner = over_range(self.oracle, query, outer.read_range)
        rows = self.values(inner, value, "a0")
        sql = Aggregation(self.oracle, outer, {}, ("", ""), self.now).transformed(rows, reads_results=True)
        return f"SELECT *, a0 v FROM ({sql})"

    def shifted(self, query: Query, value: Expr, length: Window) -> str:
        def move(bounds: Range) -> Range:
            start, end = bounds
            end = shifted_bound(self.now if end == ALL_TIME[1] else end, length, query.zone)
            return start and shifted_bound(start, length, query.zone), end

        rows = self.values(over_range(self.oracle, query, move(query.read_range), move), value)
        if not query.window:
            return f"SELECT {query.keys}, {query.read_range[0]}::BIGINT t, v FROM ({rows})"
        pairs = self.pairs(query, query.window, length)
        table = f"SELECT unnest('{[*pairs.values()]}'::BIGINT[]) t, unnest('{[*pairs]}'::BIGINT[]) later"
        return f"SELECT {query.keys}, later AS t, v FROM ({rows}) JOIN ({table}) USING (t)"

    def pairs(self, query: Query, window: Window, length: Window) -> dict[int, int]:
        """Maps the start of each window that has a counterpart to the start of that counterpart."""
        starts = self.oracle.window_starts(window, query.zone)
        start, end = query.read_range
        if any(inner.window for inner in query.levels[1:]):
            # The windows of a subquery can start long before the range.
            start = max(starts[0], start - (100 if 0 < window.hours <= 24 else 2000) * DAY)
        first, last = (self.oracle.window_index(window, query.zone, time) for time in (start, end - 1))
        if window.months:
            count = length.months // window.months
            return {starts[n]: starts[n - count] for n in range(max(first, count), last + 1)}
        if length.hours % 24:
            return {time: time - length.duration for time in starts[first : last + 1]}
        # Whole days follow the local clock, which UTC stands in for.
        by_label = self.oracle.starts_by_label(window, query.zone)
        pairs = {
            time: by_label.get(counterpart(label, length, "UTC") or 0)
            for label, time in by_label.items() if starts[first] <= time <= starts[last]
        }
        return {time: earlier for time, earlier in pairs.items() if earlier}

    def running_total(self, query: Query, value: Expr, period: Window) -> str:
        start, end = query.read_range
        if query.window:
            start = self.oracle.window_start(query.window, query.zone, start)
        first = start and self.oracle.window_start(period, query.zone, start)
        rows = self.values(over_range(self.oracle, query, (first, end)), value)
        return f"""
            SELECT {query.keys}, t, sum(v) OVER (PARTITION BY {query.keys}, lo ORDER BY t) AS v
            FROM (FROM ({rows}) WHERE v IS NOT NULL)
            JOIN {self.oracle.windows(period, query.zone)} ON t >= lo AND t < hi QUALIFY t >= {start}"""
