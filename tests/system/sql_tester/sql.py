"""Translates a query to SQL that returns the series name, the tags, the time and the columns, in order."""

import re
from dataclasses import replace

from .aggregates import conjunction, selected
from .data import COLUMNS, MISSING_TAGS, TAGS
from .expressions import group_tag
from .inheritance import over_range
from .model import ALL_TIME, Expr, Query
from .oracle import Oracle
from .results import Results
from .scalars import cast

EARLIER_ROWS = "ORDER BY t ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING"


def latest(value: str, series: str) -> str:
    """Returns the latest value that is not null in the earlier rows of a series."""
    return f"last_value({value} IGNORE NULLS) OVER (PARTITION BY {series} {EARLIER_ROWS})"


def with_unknown_names(query: Query, sql: str) -> str:
    """Makes a tag null in a joined measurement that never had it, unless a cast or `*` shows it as a tag."""
    shows_tags = query.groups_by_wildcard and query.read_range[0] == ALL_TIME[0]
    for measurement in query.measurements if query.join and not shows_tags else []:
        for name in set(MISSING_TAGS.get(measurement, [])) - {"state_tag"}:
            sql = re.sub(rf"\b{name}\b", f"(CASE WHEN m != '{measurement}' THEN {name} END)", sql)
    return sql


def step_choice(query: Query, condition: Expr, series: str) -> str:
    """Returns whether a step is selected. If not, it is null in a series that lacks a field or tag."""
    in_range = "true" if query.subquery else f"t < {query.read_range[1]}"
    present = [f"count({n}) FILTER ({in_range}) OVER (PARTITION BY {series}) > 0" for n in condition.fields]
    tags = query.subquery.tags if query.subquery else [*TAGS, "rack", "state_tag"]
    present += [f"{name} != ''" for name in tags if re.search(rf"\b{name}\b", condition.sql)]
    chosen = with_unknown_names(query, condition.sql)
    return f"CASE WHEN {chosen} THEN true WHEN {' AND '.join(present) or 'true'} THEN false END"


def with_chosen_steps(query: Query, rows: str, series: str) -> tuple[str, list[str]]:
    """Adds a column `chosenN` for each call with a condition. Returns the rows and these names."""
    conditions = {f"chosen{n}": call.condition for n, call in enumerate(query.calls) if call.condition}
    if not conditions:
        return rows, []
    fields = sorted({name for condition in conditions.values() for name in condition.fields})
    held = "".join(f", {latest(name, series)} held_{name}" for name in fields)
    chosen = ", ".join(f"{step_choice(query, value, series)} AS {name}" for name, value in conditions.items())
    return f"(SELECT *, {chosen} FROM (SELECT *{held} FROM {rows}))", list(conditions)


def source(oracle: Oracle, query: Query, now: int) -> str:
    """Returns the points that satisfy WHERE, apart from its time range and schedule."""
    # In WHERE, a name that was never stored is an empty tag.
    terms = conjunction(query.where).replace("format_float(never)", "''")
    tags = "".join(f", coalesce({cast(key, 'string').sql}, '') AS {n}" for n, key in query.computed.items())
    if query.subquery:
        rows, _ = with_chosen_steps(query, f"({translate(oracle, query.subquery, now)})", "stored_tags")
        return f"SELECT *{tags} FROM {rows} WHERE {terms}"
    name = repr("_".join(query.measurements)) if query.join else "m"
    names = ", ".join(map(repr, query.measurements))
    # DuckDB spends most of its time planning, and that time grows with the number of columns.
    expressions = [*query.columns.values(), *(call.argument for call in query.calls), *dict(query.order)]
    expressions += query.lags
    used = {"t", "stored_tags", *query.tags, *re.findall(r"\w+", " ".join(e.sql for e in expressions))}
    rows, chosen = with_chosen_steps(query, "points", "m, stored_tags")
    columns = ", ".join([c for c in COLUMNS if c in used and c not in query.computed] + chosen)
    return f"SELECT {columns}{tags}, {name} AS series FROM {rows} WHERE m IN ({names}) AND {terms}"


def results(oracle: Oracle, now: int) -> Results:
    return Results(oracle, lambda query: source(oracle, query, now), now)


def reads_points(query: Query, key: Expr) -> bool:
    """Returns whether a key of SORDER BY is neither a tag nor a function of an output column."""
    return key.influxql not in query.tags and not key.is_of_rows


def with_rank(oracle: Oracle, query: Query, ranking: Query, number: int, rows: str, now: int) -> str:
    """Adds a key of SORDER BY that reads points, as the column `rankN`."""
    ranking = replace(ranking, zone=query.zone, descending=query.descending, extended=True)
    ranking = over_range(oracle, ranking, query.result_range)
    key, _ = ranking.order[number]
    values = results(oracle, now).sql(ranking, [key])
    ranks = f"SELECT {query.keys}, {key.sql} AS rank{number} FROM ({values})"
    return f"FROM ({rows}) LEFT JOIN ({ranks}) USING ({query.keys})"


def unordered_rows(oracle: Oracle, query: Query, now: int) -> str:
    sql = filled_rows(oracle, query, now)
    series = f"{query.keys}, stored_tags" if query.is_by_stored_series else query.keys
    for number, value in enumerate(query.lags):
        sql = f"SELECT *, {latest(value.sql, series)} l{number} FROM ({sql})"
    return f"FROM ({sql}) WHERE {query.having.sql}" if query.having else sql


def filled_rows(oracle: Oracle, query: Query, now: int) -> str:
    if query.calls:
        expressions = [*query.columns.values(), *query.lags, *filter(None, [query.having])]
        return results(oracle, now).sql(query, expressions)
    sql = f"{source(oracle, query, now)} AND {selected(query)}"
    if query.subquery:
        # Every row of a subquery is returned, even if the selected columns are null.
        return sql
    present = [f"{field} IS NOT NULL" for column in query.columns.values() for field in column.fields]
    return f"{sql} AND ({' OR '.join(present)})"


def keep(sql: str, rank: str, limit: tuple[int, int] | None) -> str:
    if not limit:
        return sql
    count, offset = limit
    return f"FROM ({sql}) QUALIFY {rank} BETWEEN {offset + 1} AND {offset + count}"


def translate(oracle: Oracle, query: Query, now: int) -> str:
    sql = unordered_rows(oracle, query, now)
    identity = ["series", *query.tags]
    parts = [f"p{n}" for n in range(len(query.parts))]
    # As in InfluxDB, ORDER BY time DESC also reverses the series.
    reverse = " DESC" if query.descending else ""
    # DuckDB sorts nulls last in both directions.
    keys = [f"key{n}{direction}" for n, (_, direction) in enumerate(query.order)]
    row_order = ", ".join([*keys, f"t{reverse}", *parts])
    by_tags = [group_tag(query, name).sql for name in identity]
    series_order = ", ".join([f"first_{key}" for key in keys] + [name + reverse for name in by_tags])
    in_series = f"OVER (PARTITION BY {', '.join(identity)} ORDER BY {row_order})"
    if keys:
        values = ", ".join(f"{key.sql} AS key{n}" for n, (key, _) in enumerate(query.order))
        sql = f"SELECT *, {values} FROM ({sql})"
    for n, (key, _) in enumerate(query.ranking.order if query.ranking else []):
        if key.is_of_rows:
            values = f"SELECT {query.keys}, {key.sql} AS rank{n} FROM ranked GROUP BY ALL"
            sql = f"WITH ranked AS MATERIALIZED ({sql}) FROM ranked JOIN ({values}) USING ({query.keys})"
    sql = keep(sql, f"row_number() {in_series}", query.row_limit)
    if ranking := query.ranking:
        ranked = [
            (key.sql if key.influxql in query.tags else f"rank{n}") + direction
            for n, (key, direction) in enumerate(ranking.order)
        ]
        series_order = ", ".join(ranked + by_tags)
        for n, (key, _) in enumerate(ranking.order):
            if reads_points(query, key):
                sql = with_rank(oracle, query, ranking, n, sql, now)
    elif keys:
        firsts = ", ".join(f"first_value(key{n}) {in_series} first_key{n}" for n in range(len(keys)))
        sql = f"SELECT *, {firsts} FROM ({sql})"
    sql = keep(sql, f"dense_rank() OVER (ORDER BY {series_order})", query.series_limit)
    columns = [f'{column.sql} AS "{name}"' for name, column in query.columns.items()]
    if query.outer:
        # The tags that tell series apart for a counter function.
        stored = identity if query.calls else ["stored_tags", *query.computed]
        columns.append(f"concat_ws(',', {', '.join(stored)}) AS stored_tags")
    sql = f"SELECT {', '.join([*identity, 't', *columns, *parts])} FROM ({sql})"
    if query.into:
        return written_points(query, sql)
    return sql if query.outer else f"{sql} ORDER BY {series_order}, {row_order}"


def written_points(query: Query, sql: str) -> str:
    """Returns the points that INTO writes: date parts become tags, and rows of only nulls are skipped."""
    tags = {name: name for name in query.tags}
    tags |= {part: f"p{n}::VARCHAR" for n, part in enumerate(query.parts)}
    fields = [f'"{name}"' for name in query.columns]
    columns = [repr(query.into), *(tags[name] for name in sorted(tags)), "t", *fields]
    present = " OR ".join(f"{field} IS NOT NULL" for field in fields)
    return f"SELECT {', '.join(columns)} FROM ({sql}) WHERE {present} ORDER BY ALL"
