"""Runs the queries of each seed on Tidemark and DuckDB, and reports the differences."""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

from system_harness.arguments import seed_range
from system_harness.client import Client, first_result, query_path

from . import data, influxql
from .compare import difference
from .features import FEATURES, features
from .generator import Generator
from .inheritance import resolve
from .mistakes import add_mistake
from .model import Query, Row
from .oracle import NOW, ZONES, Oracle
from .sql import translate

MISTAKE_SHARE = 0.06


def run_query(server: Client, database: str, statement: str) -> dict[str, Any]:
    return first_result(server.request("POST", query_path(statement, db=database, epoch="ns"))[1])


def execute(server: Client, statement: str) -> None:
    if error := run_query(server, "", statement).get("error"):
        raise RuntimeError(f"{statement} failed: {error}")


class Cluster:
    """One or more nodes, which take turns to answer queries."""

    def __init__(self, ports: str) -> None:
        self.nodes = [Client(f"127.0.0.1:{port}", timeout=60, keep_alive=True) for port in ports.split(",")]

    def load(self, seed: int, lines: str) -> None:
        # With fewer replicas than nodes, queries have to read remote shards.
        replicas = min(len(self.nodes), 1 + seed % 2)
        for node in self.nodes:
            execute(node, f"CREATE DATABASE seed{seed} WITH REPLICATION {replicas} SHARD DURATION 40w")
        status, body = self.nodes[0].request("POST", f"/write?db=seed{seed}&consistency=all", lines)
        if status != 204:
            raise RuntimeError(f"failed to write to seed{seed}: {status} {body}")

    def answer(self, seed: int, number: int, query: Query) -> dict[str, Any]:
        node = self.nodes[number % len(self.nodes)]
        result = run_query(node, f"seed{seed}", influxql.render(query))
        if query.into and "error" not in result:
            return run_query(node, f"seed{seed}", influxql.read_target(query))
        return result


class Tester:
    def __init__(self, clusters: list[Cluster], show_sql: bool) -> None:
        self.clusters = clusters
        # The clusters work on a query while DuckDB does.
        self.requests = ThreadPoolExecutor(len(clusters))
        self.show_sql = show_sql
        self.oracle = Oracle()
        self.boundaries = {zone: self.oracle.boundaries(zone, data.START, data.END) for zone in ZONES}
        self.queries: Counter[str] = Counter()
        self.non_empty: Counter[str] = Counter()
        self.differences: Counter[str] = Counter()

    def run_seed(self, seed: int, numbers: range) -> None:
        lines, sql = data.generate(Random(seed), [t for zone in ZONES for t in self.boundaries[zone]])
        self.oracle.run(sql)
        for cluster in self.clusters:
            cluster.load(seed, lines)
        for number in numbers:
            random = Random(f"{seed}/{number}")
            query = Generator(random, self.boundaries).statement(f"target{number}")
            resolve(self.oracle, query)
            if random.random() < MISTAKE_SHARE:
                add_mistake(random, query)
            try:
                self.check(seed, number, query)
            except Exception as error:
                raise RuntimeError(f"seed {seed}, query {number} failed: {influxql.render(query)}") from error
        for cluster in self.clusters:
            execute(cluster.nodes[0], f"DROP DATABASE seed{seed}")

    def expected_rows(self, query: Query, now: int) -> list[Row]:
        if query.error:
            return []
        sql = translate(self.oracle, query, now).replace(NOW, str(now))
        if self.show_sql:
            print(sql)
        return self.oracle.run(sql)

    def check(self, seed: int, number: int, query: Query) -> None:
        statement = influxql.render(query)
        before = time.time_ns()
        answers = [self.requests.submit(cluster.answer, seed, number, query) for cluster in self.clusters]
        rows = self.expected_rows(query, before)
        names = features(query, statement, rows)
        self.queries.update(names)
        if rows:
            self.non_empty.update(names)
        for cluster, answer in zip(self.clusters, answers, strict=True):
            result = answer.result()
            if not difference(query, rows, rows, result):
                continue
            # The server's now() was somewhere between the request and the response.
            later = self.expected_rows(query, time.time_ns())
            if problem := difference(query, later, rows, result) and difference(query, rows, later, result):
                self.differences.update(names)
                rerun = f"NODES={len(cluster.nodes)} QUERY={number} scripts/checks/differential-sql {seed}"
                heading = f"DIFF seed {seed}, query {number}: {statement}"
                print(f"{heading}\n  {problem}\n  rerun: {rerun}", flush=True)

    def report(self) -> None:
        print(f"{'feature':26}{'queries':>10}{'non-empty':>12}{'differences':>14}")
        for name in FEATURES:
            print(f"{name:26}{self.queries[name]:10}{self.non_empty[name]:12}{self.differences[name]:14}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=seed_range, help="a seed, or a range FIRST-LAST")
    parser.add_argument("clusters", type=Cluster, nargs="+", help="a cluster's local HTTP ports, with commas")
    parser.add_argument("--queries", type=int, required=True, help="the number of queries for each seed")
    parser.add_argument("--query", type=int, help="run only this query, and print its SQL")
    options = parser.parse_args()
    numbers = range(options.queries) if options.query is None else range(options.query, options.query + 1)
    if not numbers:
        parser.error("there must be at least one query")
    tester = Tester(options.clusters, show_sql=options.query is not None)
    for seed in options.seeds:
        tester.run_seed(seed, numbers)
    tester.report()
    return 1 if tester.differences else 0


if __name__ == "__main__":
    sys.exit(main())
