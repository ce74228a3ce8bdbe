"""Formats a query as InfluxQL, and lists the features that it uses."""

import re

from .model import Query

FEATURES = {
    "calendar window": r"time\(\d+(mo|y)", "calendar offset": r"time\(\w+,", "date_part": "date_part",
    "GROUP BY date_part": r"GROUP BY (time\([^)]*\), )?date_part", "HAVING": "HAVING",
    "ORDER BY": r"ORDER BY (?!time DESC )", "time DESC": "ORDER BY time DESC ", "join": r"\([a-z]+\.[a-z]",
    "IN": "(?<!NOT) IN ", "NOT IN": "NOT IN", "CASE": "CASE", "CASE argument": r"\w\(CASE",
    "increase": "increase", "rate": "rate", "time_weighted_mean": "time_weighted_mean",
    "fill(carry)": "carry", "fill(linear)": "linear", "fill(previous)": "previous",
    "transformation": "difference|derivative|cumulative_sum|moving_average",
    "LIMIT": " LIMIT", "SLIMIT": "SLIMIT", "subquery": r"FROM \(", "INTO": "INTO",
}


def features(statement: str) -> list[str]:
    return [name for name, pattern in FEATURES.items() if re.search(pattern, statement + " ")]


def clause(keyword: str, items: list[str], separator: str = ", ") -> str:
    return f" {keyword} {separator.join(items)}" if items else ""


def render(query: Query) -> str:
    columns = [c.influxql + ("" if name == "case" else f" AS {name}") for name, c in query.columns.items()]
    text = f"SELECT {', '.join(columns)}" + (f" INTO {query.into}" if query.into else "")
    text += clause("FROM", [f"({render(query.subquery)})"] if query.subquery else query.measurements)
    terms = [term.influxql for term in query.where]
    if query.time_range:
        terms += [f"time >= {query.time_range[0]}", f"time < {query.time_range[1]}"]
    text += clause("WHERE", terms, " AND ")
    groups = [f"time({query.window.influxql})"] if query.window else []
    text += clause("GROUP BY", groups + [f"date_part('{part}', time)" for part in query.parts] + query.tags)
    if query.fill != "null":
        text += f" fill({query.fill})"
    if query.having:
        text += f" HAVING {query.having.influxql}"
    keys = [key.influxql + direction for key, direction in query.order]
    text += clause("ORDER BY", ["time DESC"] if query.descending else keys)
    for prefix, limit in (("", query.row_limit), ("S", query.series_limit)):
        if limit:
            text += f" {prefix}LIMIT {limit[0]}" + (f" {prefix}OFFSET {limit[1]}" if limit[1] else "")
    if not query.inherits_zone and (query.nested or query.zone != "UTC"):
        text += f" tz('{query.zone}')"
    return text


def read_target(query: Query) -> str:
    """Returns a statement that reads what an INTO query wrote."""
    columns = ", ".join(f'"{name}"' for name in query.columns)
    return f"SELECT {columns} FROM {query.into}" + clause("GROUP BY", query.tags + query.parts)
