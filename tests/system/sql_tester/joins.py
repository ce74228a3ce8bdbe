"""Decides which results of a join apply to all values of the tags that their measurement lacks."""

import re
from dataclasses import replace

from .data import FIRST_POD_SHARDS_END, MISSING_TAGS, TAGS
from .model import Call, Expr, Query

RESULT = re.compile(r"\b([adl])(\d+)\b")


def is_total(query: Query, column: str) -> bool:
    return column.startswith("d") and query.derived[int(column[1:])].function == "total"


def calls(query: Query, sql: str) -> list[Call]:
    """Returns the calls that an expression reads, except in a total of only one measurement."""
    found = []
    for prefix, number in RESULT.findall(sql):
        if prefix == "a":
            found.append(query.calls[int(number)])
        elif not is_single_total(query, prefix + number):
            value = query.lags[int(number)] if prefix == "l" else query.derived[int(number)].value
            found += calls(query, value.sql)
    return found


def measurements(query: Query, some_calls: list[Call]) -> set[str]:
    text = " ".join(call.argument.influxql for call in some_calls)
    return {name for name in query.measurements if f"{name}." in text}


def is_single_total(query: Query, column: str) -> bool:
    if not is_total(query, column):
        return False
    return len(measurements(query, calls(query, query.derived[int(column[1:])].value.sql))) < 2


def with_repetition(query: Query, output: Expr, is_hidden: bool = False) -> Expr:
    """Makes an output that computes with several measurements read repeated copies of its inputs.

    A hidden output, which only HAVING reads, does so too if any column computes with several measurements.
    """

    def copy(value: Expr) -> Expr:
        return replace(value, sql=RESULT.sub(copy_result, value.sql))

    def copy_result(match: re.Match[str]) -> str:
        prefix, number = match[1], int(match[2])
        if prefix == "a":
            call = replace(query.calls[number], is_repeated=True)
            if call not in query.calls:
                query.calls.append(call)
            return f"a{query.calls.index(call)}"
        if prefix == "l":
            # No other output reads it.
            query.lags[number] = copy(query.lags[number])
            return match[0]
        if is_single_total(query, match[0]):
            return match[0]
        query.derived.append(replace(query.derived[number], value=copy(query.derived[number].value)))
        return f"d{len(query.derived) - 1}"

    may_lack_tags = any(name in MISSING_TAGS for name in query.measurements)
    outputs = [output, *query.columns.values()] if is_hidden else [output]
    has_several = any(len(measurements(query, calls(query, value.sql))) > 1 for value in outputs)
    return copy(output) if may_lack_tags and has_several else output


def own_tags(query: Query, measurement: str) -> set[str]:
    """Returns the grouped tags that a measurement has, or that are computed from one that it has."""
    names = [*TAGS, "rack", "state_tag"]
    in_shards = names if query.read_range[0] < FIRST_POD_SHARDS_END else TAGS
    stored = {name for name in in_shards if name not in MISSING_TAGS.get(measurement, [])}
    values = {name: query.computed[name].sql if name in query.computed else name for name in query.tags}
    inputs = {name: set(re.findall(r"\w+", sql)).intersection(names) for name, sql in values.items()}
    return {name for name, read in inputs.items() if not read or read & stored}


def lacking_tags(query: Query, columns: list[str]) -> dict[str, tuple[str, ...]]:
    """Returns the result columns that are repeated, each with the tags for whose values it is."""
    own = {}
    for column in columns:
        if names := measurements(query, [call for call in calls(query, column) if call.is_repeated]):
            own[column] = {tag for name in names for tag in own_tags(query, name)}
    # A tag counts only if another measurement has it.
    tags = {tag for some in own.values() for tag in some}
    if tags not in own.values():
        return {}
    return {column: tuple(sorted(tags - some)) for column, some in own.items() if some != tags}
