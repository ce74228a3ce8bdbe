"""Runs the queries of each seed on Tidemark and DuckDB, and reports the differences."""

import argparse
import sys
from collections import Counter
from random import Random
from typing import Any

from system_harness.arguments import seed_range
from system_harness.client import Client, first_result, query_path

from . import data, influxql
from .compare import difference
from .generator import Generator
from .oracle import ZONES, Oracle
from .sql import translate


def run_query(server: Client, database: str, statement: str) -> dict[str, Any]:
    return first_result(server.request("POST", query_path(statement, db=database, epoch="ns"))[1])


def execute(server: Client, statement: str) -> None:
    if error := run_query(server, "", statement).get("error"):
        raise RuntimeError(f"{statement} failed: {error}")


class Tester:
    def __init__(self, ports: list[int], show_sql: bool) -> None:
        self.servers = [Client(f"127.0.0.1:{port}", timeout=60, keep_alive=True) for port in ports]
        self.show_sql = show_sql
        self.oracle = Oracle()
        self.boundaries = {zone: self.oracle.boundaries(zone, data.START, data.END) for zone in ZONES}
        self.queries: Counter[str] = Counter()
        self.non_empty: Counter[str] = Counter()
        self.differences: Counter[str] = Counter()

    def run_seed(self, seed: int, numbers: range) -> None:
        lines, sql = data.generate(Random(seed), [time for zone in ZONES for time in self.boundaries[zone]])
        self.oracle.run(sql)
        # With fewer replicas than nodes, queries have to read remote shards.
        replicas = min(len(self.servers), 1 + seed % 2)
        for server in self.servers:
            execute(server, f"CREATE DATABASE seed{seed} WITH REPLICATION {replicas} SHARD DURATION 40w")
        status, body = self.servers[0].request("POST", f"/write?db=seed{seed}&consistency=all", lines)
        if status != 204:
            raise RuntimeError(f"failed to write to seed{seed}: {status} {body}")
        for number in numbers:
            self.check(seed, number)
        execute(self.servers[0], f"DROP DATABASE seed{seed}")

    def check(self, seed: int, number: int) -> None:
        query = Generator(Random(f"{seed}/{number}"), self.boundaries).query(f"target{number}")
        statement = influxql.render(query)
        heading = f"seed {seed}, query {number}: {statement}"
        server = self.servers[number % len(self.servers)]
        try:
            sql = translate(self.oracle, query)
            if self.show_sql:
                print(sql)
            rows = self.oracle.run(sql)
            result = run_query(server, f"seed{seed}", statement)
            if query.into and "error" not in result:
                result = run_query(server, f"seed{seed}", influxql.read_target(query))
        except Exception as error:
            raise RuntimeError(f"failed to run {heading}") from error
        features = ["all", *influxql.features(statement)]
        self.queries.update(features)
        if rows:
            self.non_empty.update(features)
        if problem := difference(query, rows, result):
            self.differences.update(features)
            rerun = f"NODES={len(self.servers)} QUERY={number} scripts/checks/differential-sql {seed}"
            print(f"DIFF {heading}\n  {problem}\n  rerun: {rerun}", flush=True)

    def report(self) -> None:
        print(f"{'feature':20}{'queries':>10}{'non-empty':>12}{'differences':>14}")
        for name in [*influxql.FEATURES, "all"]:
            print(f"{name:20}{self.queries[name]:10}{self.non_empty[name]:12}{self.differences[name]:14}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=seed_range, help="a seed, or a range FIRST-LAST")
    parser.add_argument("--ports", type=int, nargs="+", required=True, help="the HTTP ports of local nodes")
    parser.add_argument("--queries", type=int, required=True, help="the number of queries for each seed")
    parser.add_argument("--query", type=int, help="run only this query, and print its SQL")
    options = parser.parse_args()
    numbers = range(options.queries) if options.query is None else range(options.query, options.query + 1)
    if not numbers:
        parser.error("there must be at least one query")
    tester = Tester(options.ports, show_sql=options.query is not None)
    for seed in options.seeds:
        tester.run_seed(seed, numbers)
    tester.report()
    return 1 if tester.differences else 0


if __name__ == "__main__":
    sys.exit(main())
