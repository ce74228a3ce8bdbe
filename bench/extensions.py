"""Times ranking and shifting against the plain query, and histograms against DuckDB.

Every result is checked against DuckDB's. Run it with `bench/measure extensions`.
"""

import argparse
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import duckdb  # type: ignore[import-not-found]
from duck import difference, response_rows
from harness import (
    START_SECONDS,
    Node,
    report_ratio,
    started,
    wait_until_idle,
    wait_until_settled,
)
from system_harness.client import query_path

HOUR, DAY, WEEK = 3600, 86_400, 7 * 86_400
MIDDLE, END = START_SECONDS + WEEK, START_SECONDS + 2 * WEEK
# A round repeats a query for this long.
ROUND_SECONDS = 0.3
# A load for each host, a daily cycle and noise. `v` has 17 digits, as in Telegraf, and `rounded` one decimal.
POINTS = f"""
    CREATE TABLE cpu AS SELECT t, 'host' || h AS host,
        15 + hash(h) % 45 + 15 * sin(t * 2 * pi() / {DAY} + h)
            + 25 * pow(hash(t * 1000 + h) / 2 ** 64, 3) AS v,
        round(v, 1) AS rounded
    FROM (SELECT {START_SECONDS} + n // $hosts * 10 AS t, n % $hosts AS h
        FROM range({(END - START_SECONDS) // 10} * $hosts) r(n))"""
LINES = """
    SELECT string_agg(concat('cpu,host=', host, ' v=', v, ',rounded=', rounded, ' ', t), chr(10))
    FROM cpu WHERE t >= ? AND t < ?"""


@dataclass(frozen=True)
class Query:
    influxql: str
    sql: str


HOURLY = f"FROM cpu WHERE time >= {MIDDLE}s AND time < {END}s GROUP BY time(1h), host"
MEANS = f"(SELECT host, t - t % {HOUR} AS time, avg(v) AS mean FROM cpu GROUP BY ALL)"
PLAIN = Query(f"SELECT mean(v) {HOURLY}", f"FROM {MEANS} WHERE time >= {MIDDLE}")
RANKING = Query(
    f"{PLAIN.influxql} SORDER BY max(v) DESC SLIMIT 5",
    f"""{PLAIN.sql} AND host IN (
        SELECT host FROM cpu WHERE t >= {MIDDLE} GROUP BY host ORDER BY max(v) DESC LIMIT 5)""",
)
SHIFTING = Query(
    f"SELECT mean(v), shift(mean(v), 1w) {HOURLY}",
    f"SELECT a.*, b.mean FROM {MEANS} a JOIN {MEANS} b ON a.host = b.host AND a.time = b.time + {WEEK}",
)


def histogram(field: str) -> Query:
    bucket = f"floor({field} / 10) * 10 AS bucket"
    return Query(
        f"SELECT count({field}) FROM cpu GROUP BY {bucket}",
        f"SELECT bucket::INT::TEXT, 0, n FROM (SELECT {bucket}, count({field}) n FROM cpu GROUP BY bucket)",
    )


def milliseconds(run: Callable[[], object]) -> float:
    start, count = time.perf_counter(), 0
    while (elapsed := time.perf_counter() - start) < ROUND_SECONDS or not count:
        run()
        count += 1
    return elapsed / count * 1e3


def compare(name: str, run: Callable[[], object], baseline: Callable[[], object], goal: float) -> None:
    """Reports the median of three rounds. The sides take turns, because the machine's speed drifts."""
    rounds = [(milliseconds(run), milliseconds(baseline)) for _ in range(3)]
    ms, baseline_ms = sorted(rounds, key=lambda times: times[0] / times[1])[1]
    report_ratio("extensions", f"{name}, ms", ms, baseline_ms, f"at most {goal}")


@dataclass
class Benchmark:
    node: Node
    database: duckdb.DuckDBPyConnection

    def load(self, hosts: int) -> None:
        self.database.execute(POINTS, {"hosts": hosts})
        self.database.execute("CHECKPOINT")
        self.node.query("CREATE DATABASE benchmark")
        for start in range(START_SECONDS, END, HOUR):
            [(lines,)] = self.database.execute(LINES, [start, start + HOUR]).fetchall()
            self.node.write([lines])
        wait_until_settled([self.node])
        wait_until_idle([self.node], 8)

    def verified(self, query: Query) -> Callable[[], bytes]:
        """Checks a query's result, which also warms both systems up. Returns a function that runs it."""
        path = query_path(query.influxql, db="benchmark", epoch="s")

        def run() -> bytes:
            status, body = self.node.request(path)
            if status != 200 or b'"error"' in body:
                sys.exit(f"{query.influxql} failed with status {status}: {body[:500]!r}")
            return body

        rows = response_rows(run(), has_time=True)
        if text := difference(rows, self.database.execute(query.sql).fetchall(), None):
            sys.exit(f"{query.influxql} returned {text}")
        return run

    def compare_with_duckdb(self, name: str, query: Query) -> None:
        run = self.verified(query)
        compare(f"{name} versus DuckDB", run, lambda: self.database.execute(query.sql).fetchall(), 1)

    def measure(self) -> None:
        plain = self.verified(PLAIN)
        compare("`SORDER BY` versus the plain query", self.verified(RANKING), plain, 2.2)
        compare("`shift` versus the plain query", self.verified(SHIFTING), plain, 2.2)
        self.compare_with_duckdb("Histogram of 17-digit floats", histogram("v"))
        self.compare_with_duckdb("Histogram of one-decimal floats", histogram("rounded"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("directory", type=Path, help="a new directory for the data")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--hosts", type=int, required=True, help="each has 120,960 points")
    options = parser.parse_args()
    node = Node(options.binary, options.directory / "node", options.port, join="", cores=2)
    settings = {"threads": node.cores, "autoinstall_known_extensions": False}
    with started([node]), duckdb.connect(options.directory / "bench.duckdb", config=settings) as database:
        database.execute("SET enable_progress_bar = false")
        benchmark = Benchmark(node, database)
        benchmark.load(options.hosts)
        benchmark.measure()


if __name__ == "__main__":
    main()
