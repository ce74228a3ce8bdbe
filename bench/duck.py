"""Times the SQL of the `functions` query set in DuckDB, and checks saved InfluxQL responses against it.

Prints one line of JSON per round, like `tidemark-bench query --json`. Exits with 1 if any results differ.
"""

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from collections import Counter
from decimal import Decimal
from pathlib import Path
from statistics import median_low
from typing import Any

import duckdb  # type: ignore[import-not-found]

Row = tuple[Any, ...]
# The defaults of `tidemark-bench query --set functions`.
BUDGET_MS, REPEAT = 100, 30
# Float sums depend on the order of addition.
TOLERANCE = 1e-9


def load(database: duckdb.DuckDBPyConnection, options: argparse.Namespace, kind: str) -> None:
    """Loads a workload in arrival order, into a table with the columns of InfluxQL's `SELECT *`."""
    command = [options.bench, "print", "--kind", kind]
    line = subprocess.check_output([*command, "--hosts", "1", "--steps", "1"], text=True)
    series, fields, _ = line.split()
    table, *tags = series.split(",")
    # Split at spaces, commas and equals signs, a line is: measurement, key, value, key, value, ..., time.
    columns, selected = ["measurement"], {}
    for pair in tags + fields.split(","):
        key, value = pair.split("=")
        columns += [f"{key}_key", key]
        number = f"{key}[:-2]::BIGINT" if value.endswith("i") else f"{key}::DOUBLE"
        selected[key] = key if pair in tags else number
    select = ", ".join(f"{selected[key]} AS {key}" for key in sorted(selected))
    types = dict.fromkeys(columns, "VARCHAR") | {"time": "BIGINT"}
    command += ["--hosts", str(options.hosts), "--steps", str(options.steps)]
    command += ["--jitter-ms", str(options.jitter_ms)]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE) as lines,
        subprocess.Popen(["tr", " =", ",,"], stdin=lines.stdout, stdout=subprocess.PIPE) as csv,
    ):
        assert csv.stdout
        source = f"read_csv('/dev/fd/{csv.stdout.fileno()}', auto_detect=false, columns={types})"
        database.execute(f"CREATE TABLE {table} AS SELECT time, {select} FROM {source}")
        [(count,)] = database.fetchall()
    if count != options.hosts * options.steps:
        sys.exit(f"failed to load {table}: DuckDB has only {count} rows")


def median_ms(database: duckdb.DuckDBPyConnection, sql: str) -> float:
    """Times a query. Fetches an Arrow table, because creating Python objects would dominate the time."""
    samples: list[float] = []
    while len(samples) <= REPEAT and sum(samples) < BUDGET_MS:
        start = time.perf_counter()
        database.sql(sql).to_arrow_table()
        samples.append((time.perf_counter() - start) * 1e3)
    return median_low(samples[1:] or samples)


def response_rows(response: bytes, has_time: bool) -> list[Row]:
    """Flattens an InfluxQL response. Each row starts with its series' tags, in key order."""
    rows: list[Row] = []
    for series in json.loads(response)["results"][0]["series"]:
        tags = [value for _, value in sorted(series.get("tags", {}).items())]
        rows += ((*tags, *(values if has_time else values[1:])) for values in series["values"])
    return rows


def is_close(left: object, right: object) -> bool:
    """Compares floats with a tolerance, and other values exactly."""
    if isinstance(left, int | float | Decimal) and isinstance(right, float):
        return math.isclose(left, right, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    return left == right


def difference(rows: list[Row], expected: list[Row], candidates: Counter[Row] | None) -> str | None:
    """Describes the first difference from DuckDB's rows, ignoring their order."""
    if len(rows) != len(expected):
        return f"{len(rows)} rows, but DuckDB has {len(expected)}"
    if candidates is not None:
        counts = Counter(rows) | Counter(expected)
        return next((f"{row} is not a candidate" for row in counts if counts[row] > candidates[row]), None)
    for row, other in zip(sorted(rows), sorted(expected), strict=True):
        if row != other and (len(row) != len(other) or not all(map(is_close, row, other))):
            return f"{row}, but DuckDB has {other}"
    return None


def count_differences(database: duckdb.DuckDBPyConnection, query: dict[str, str], saved: list[Path]) -> int:
    """Checks each server's response to a query, and prints the differences."""
    expected = database.execute(query["sql"]).fetchall()
    has_time = any(column[0] == "time" for column in database.description)
    candidates = Counter(database.execute(query["candidates"]).fetchall()) if query["candidates"] else None
    count = 0
    for directory in saved:
        rows = response_rows((directory / f"{query['name']}-0.json").read_bytes(), has_time)
        if text := difference(rows, expected, candidates):
            print(f"{query['name']} on {directory.name}: {text}", file=sys.stderr)
            count += 1
    return count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bench", help="the path of tidemark-bench")
    parser.add_argument("queries", type=Path, help="the output of `query --set functions --list`")
    parser.add_argument("--hosts", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--jitter-ms", type=int, default=0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--check", type=Path, nargs="*", default=[], help="directories of saved responses")
    options = parser.parse_args()
    queries = [it for it in map(json.loads, options.queries.read_bytes().splitlines()) if it["sql"]]
    with tempfile.TemporaryDirectory() as directory, duckdb.connect(f"{directory}/bench.duckdb") as database:
        database.execute("SET enable_progress_bar = false; SET autoinstall_known_extensions = false")
        load(database, options, "cpu-only")
        if any("cpu_float" in query["sql"] for query in queries):
            load(database, options, "cpu-float")
        database.execute("CHECKPOINT")
        # This also warms DuckDB up, as the checked round does Tidemark.
        different = sum(count_differences(database, it, options.check) for it in queries if options.check)
        # The first fetch imports PyArrow.
        median_ms(database, "SELECT 1")
        for _ in range(options.rounds):
            times = {query["name"]: median_ms(database, query["sql"]) for query in queries}
            print(json.dumps([{"server": "duckdb", "query": it, "p50_ms": ms} for it, ms in times.items()]))
    print(f"{len(queries) * len(options.check)} responses, {different} differ from DuckDB", file=sys.stderr)
    sys.exit(1 if different else 0)


if __name__ == "__main__":
    main()
