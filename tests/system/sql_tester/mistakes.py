"""Adds one mistake to a valid query, so that it must fail with a documented error."""

from collections.abc import Iterator
from random import Random
from typing import Literal

from . import data
from .model import ALL_TIME, COUNTERS, Expr, Query

# Where to add which text, and a part of the error message.
Mistake = tuple[Literal["CASE", "SELECT", "WHERE", "HAVING", "ORDER BY"], str, str]
MISMATCH = "can never match"
UNKNOWN = "neither an output column nor a GROUP BY tag"
AMBIGUOUS = "several types"


def name_mistakes(query: Query) -> Iterator[Mistake]:
    if query.aggregated:
        yield "HAVING", "misspelled > 1", UNKNOWN
        yield "ORDER BY", "misspelled", UNKNOWN
    if query.subquery and not any(level.groups_by_wildcard for level in query.levels):
        yield "CASE", "x0 = x0 OR misspelled > 1", "not returned by a subquery"


def type_mistakes(random: Random, query: Query) -> Iterator[Mistake]:
    """Yields the mistakes that depend on what is stored in the time range."""
    start, end = query.bounds
    # GROUP BY * would decide for the tag.
    if start >= data.FUTURE and not query.groups_by_wildcard:
        yield "CASE", "f > 0 OR state = 'ok'", AMBIGUOUS
    if start < data.LATE and end > data.EARLY:
        comparison = random.choice(["host = 5", "host > 'a'", "s = 1", "d = 'ok'", "i =~ /1/", "b != 1"])
        yield "CASE", f"f > 0 OR {comparison}", MISMATCH
        yield "WHERE", random.choice(["host IN (1, 2)", "host IN (1, '2')", "f NOT IN ('ok')"]), MISMATCH
        yield "WHERE", "host IN (unquoted)", "single quotes"
        if not query.calls and "v0" in query.columns:
            yield "CASE", "f > 0 OR v0 = 1", "is an alias"
        if query.aggregated and query.fill != "carry" and not query.transformation:
            yield "HAVING", "count(f) = 'ok'", MISMATCH
            if query.fill == "none" or not query.window:
                yield "HAVING", "count(f) = 0", MISMATCH
    if start > data.START and end > data.END and (query.fill == "carry" or query.calls_any(COUNTERS)):
        yield "WHERE", "state = 'ok'", AMBIGUOUS


def function_mistakes(query: Query) -> Iterator[Mistake]:
    if not query.aggregated or query.parts or query.transformation:
        return
    if query.window:
        yield "SELECT", "shift(max(f), 90m)", "whole number"
        yield "SELECT", "cumulative_sum(max(f), 90m)", "whole number"
    if query.computed:
        yield "SELECT", "increase(c)", "subquery"
    if query.fill == "carry":
        yield "SELECT", "time_of(last(f))", "not supported with fill(carry)"
    yield "SELECT", "rate(c, 5)", "must be a duration"
    yield "SELECT", "increase(c, -1)", "tolerance"
    yield "SELECT", "max(lag(f))", "lag"
    yield "WHERE", "lag(f) > 0", "lag"
    if query.derived:
        yield "SELECT", "time_of(mean(f))", "time_of"


def add_mistake(random: Random, query: Query) -> None:
    """Changes one level of the query and sets `error`, unless no mistake applies to that level."""
    level = random.choice(query.levels)
    mistakes = list(name_mistakes(level))
    if data.HOSTLESS in level.measurements and level.bounds == ALL_TIME:
        mistakes.append(("WHERE", "host = 'a'", MISMATCH))
    if not level.join and not level.subquery:
        mistakes += type_mistakes(random, level)
        mistakes += function_mistakes(level)
    if level.transformation or (level.derived and not level.aggregated):
        mistakes = [mistake for mistake in mistakes if mistake[0] != "CASE"]
    if not mistakes:
        return
    place, text, query.error = random.choice(mistakes)
    if place == "CASE":
        text = f"CASE WHEN {text} THEN 1 ELSE 0 END"
        text = f"max({text})" if level.aggregated else text
    mistake = Expr(text, "")
    match place:
        case "CASE" | "SELECT":
            level.columns["mistake"] = mistake
        case "WHERE":
            level.where = [mistake]
        case "HAVING":
            level.having = mistake
        case "ORDER BY":
            level.order, level.descending = [(mistake, "")], False
