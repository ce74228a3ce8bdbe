"""Formats a query as InfluxQL."""

import re
from dataclasses import replace

from .model import Query

EXTENSION = r"date_part|date_trunc|\d(mo|y)\b|HAVING|SORDER|CASE|increase|rate|time_weighted|carry"
EXTENSION += r"|lag\(|CAST|coalesce| IS |now\("


def uses(query: Query, pattern: str) -> bool:
    """Returns whether a query matches a pattern outside its subquery."""
    return bool(re.search(pattern, render(replace(query, subquery=None))))


def has_expression_argument(query: Query) -> bool:
    return any(call.argument.influxql.startswith(("(", "CAST", "coalesce")) for call in query.calls)


def uses_extension(query: Query) -> bool:
    clauses = query.derived or query.computed or query.order or query.join
    return bool(clauses) or has_expression_argument(query) or uses(query, EXTENSION)


def clause(keyword: str, items: list[str], separator: str = ", ") -> str:
    return f" {keyword} {separator.join(items)}" if items else ""


def render(query: Query) -> str:
    columns = [c.influxql + ("" if name == "case" else f" AS {name}") for name, c in query.columns.items()]
    text = f"SELECT {', '.join(columns)}" + (f" INTO {query.into}" if query.into else "")
    text += clause("FROM", [f"({render(query.subquery)})"] if query.subquery else query.measurements)
    terms = [term.influxql for term in query.where + query.schedule]
    if query.time_range:
        terms += [f"time >= {query.start_text or query.time_range[0]}", f"time < {query.time_range[1]}"]
    text += clause("WHERE", terms, " AND ")
    groups = [f"time({query.window.influxql})"] if query.window and not query.inherits_window else []
    groups += [f"date_part('{part}', time)" for part in query.parts]
    tags = [f"{query.computed[n].influxql} AS {n}" if n in query.computed else n for n in query.tags]
    text += clause("GROUP BY", groups + (["*"] if query.groups_by_wildcard else tags))
    if query.fill != "null":
        text += f" fill({query.fill}, {query.carry_age}ns)" if query.carry_age else f" fill({query.fill})"
    if query.having:
        text += f" HAVING {query.having.influxql}"
    keys = [key.influxql + direction for key, direction in query.order]
    inherits_direction = query.outer and not query.extended
    text += clause("ORDER BY", ["time DESC"] if query.descending and not inherits_direction else keys)
    for prefix, limit in (("", query.row_limit), ("S", query.series_limit)):
        if prefix and query.ranking:
            text += clause("SORDER BY", [key.influxql + direction for key, direction in query.ranking.order])
        if limit:
            text += f" {prefix}LIMIT {limit[0]}" + (f" {prefix}OFFSET {limit[1]}" if limit[1] else "")
    if not query.omits_zone and (query.outer or query.zone != "UTC"):
        text += f" tz('{query.zone}')"
    return text


def read_target(query: Query) -> str:
    """Returns a statement that reads what an INTO query wrote."""
    columns = ", ".join(f'"{name}"' for name in query.columns)
    return f"SELECT {columns} FROM {query.into}" + clause("GROUP BY", query.tags + query.parts)
