"""Lists the features that a query uses, for the report."""

import re
from collections.abc import Callable

from . import data
from .influxql import has_expression_argument, uses
from .joins import lacking_tags
from .model import COUNTERS, HOUR, Query, Row

PATTERNS = {
    "calendar window": r"time\(\d+(mo|y)", "calendar offset": r"time\(\d+(mo|y),", "date_part": "date_part",
    "GROUP BY date_part": r"GROUP BY (time\([^)]*\), )?date_part", "HAVING": "HAVING",
    "ORDER BY": r" ORDER BY (?!time DESC )", "time DESC": "ORDER BY time DESC ", "join": r"\([a-z]+\.[a-z]",
    "IN": "(?<!NOT) IN ", "NOT IN": "NOT IN", "CASE": "CASE", "CASE argument": r"\w\(CASE",
    "increase": "increase", "rate": "rate", "time_weighted_mean": "time_weighted_mean",
    "time_weighted_sum": "time_weighted_sum", "integral": "integral", "NaN": "sqrt|stddev",
    "fill(carry)": "carry", "fill(linear)": "linear", "fill(previous)": "previous",
    "percentile": "percentile", "transformation": "difference|derivative|cumulative_sum|moving_average",
    "LIMIT": " LIMIT", "SLIMIT": "SLIMIT", "INTO": "INTO",
    "huge integer": "huge", "absent name": r"\b(old|rack|never)\b", "ambiguous name": "state",
    "subquery": r"FROM \(", "nested subquery": r"FROM \(.*FROM \(",
    "subquery with tz()": r"FROM \(.*tz\('(?!UTC)",
}


def is_regrouped(level: Query) -> bool:
    return bool(level.outer and level.outer.aggregated and level.outer.tags != level.tags)


# A query has one of these features if any of its levels does.
PROPERTIES: dict[str, Callable[[Query], object]] = {
    "inherited zone": lambda level: level.omits_zone and level.zone != "UTC",
    "hourly window": lambda level: level.window and 0 < level.window.hours < 12,
    "fixed window with offset": lambda level: level.window and uses(level, r"time\(\d+[mhdw],"),
    "inherited window": lambda level: level.inherits_window,
    "regrouped subquery": is_regrouped,
    "  raw transformation": lambda level: is_regrouped(level) and level.transformation and not level.window,
    "  windowed transformation": lambda level: is_regrouped(level) and level.transformation and level.window,
    "fixed window with tz()": lambda level: level.window and level.window.hours and level.zone != "UTC",
    # Every window starts on a quarter of an hour, so this is a lower bound.
    "start inside a window": lambda level: level.window and level.bounds[0] % (HOUR // 4),
    "end in the future": lambda level: level.time_range and level.time_range[1] > data.FUTURE,
    "counter with date_part": lambda level: level.schedule and level.calls_any(COUNTERS),
    "join with a lacking tag": lambda level: lacking_tags(level, [f"a{n}" for n in range(len(level.calls))]),
    "join that never matches": lambda level: (
        {*data.MISSING_TAGS} == {*level.measurements} and {*data.TAGS} <= {*level.tags}
    ),
    "tolerance": lambda level: any(call.tolerance for call in level.calls),
    "step condition": lambda level: any(call.condition for call in level.calls),
    "quotient in WHERE": lambda level: any(" / " in term.influxql for term in level.where),
    "quotient in a subquery": lambda level: level.outer and uses(level, " / "),
    "empty subquery windows": lambda level: (
        level.outer and level.extended and level.window and level.fill == "null"
    ),
    "descending subquery": lambda level: level.outer and level.extended and level.descending,
    "maximum age": lambda level: level.carry_age or any(call.age for call in level.calls),
}
# About half of the queries use one of these.
ADVANCED_PATTERNS = {
    "SORDER BY": "SORDER", "shift": "shift", "total": "total", "time_of": "time_of", "CAST": "CAST",
    "coalesce": "coalesce", "IS NULL": " IS ", "now()": r"now\(", "date_trunc": "date_trunc",
    "month arithmetic": r"[-+] \d+(mo|y)",
}
ADVANCED_PROPERTIES: dict[str, Callable[[Query], object]] = {
    "expression argument": has_expression_argument,
    "lag": lambda level: level.lags,
    "SORDER BY a column": lambda level: level.ranking and any(k.is_of_rows for k, _ in level.ranking.order),
    "computed tag": lambda level: level.computed,
    "running total per period": lambda level: any(d.length and d.function != "shift" for d in level.derived),
    "transformed expression": lambda level: any(
        not d.length and d.function not in ("total", "time_of") for d in level.derived
    ),
    "  of a counter": lambda level: uses(level, r"(difference|derivative|_sum|_average)\(+(increase|rate)"),
}
ADVANCED = [*ADVANCED_PATTERNS, *ADVANCED_PROPERTIES]
ANY_ADVANCED = f"any of the {len(ADVANCED)} above"
FEATURES = [*ADVANCED, ANY_ADVANCED, *PATTERNS, *PROPERTIES, "short-lived series", "expected error", "all"]


def features(query: Query, statement: str, rows: list[Row]) -> list[str]:
    if query.error:
        return ["expected error", "all"]
    patterns, properties = PATTERNS | ADVANCED_PATTERNS, PROPERTIES | ADVANCED_PROPERTIES
    names = [name for name, pattern in patterns.items() if re.search(pattern, statement + " ")]
    names += [name for name, applies in properties.items() if any(map(applies, query.levels))]
    if any(name in ADVANCED for name in names):
        names.append(ANY_ADVANCED)
    if any(row[1] in data.PODS for row in rows):
        names.append("short-lived series")
    return [*names, "all"]
