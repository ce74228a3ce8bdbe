"""A client of the upgrade test. It has its own database, and sends every operation through every node.

Unlike the clients in `workload`, it keeps no schedule, and writes integers so that it can check aggregates.
"""

import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from .cluster import Cluster
from .model import (
    AGGREGATES,
    OPTIONAL,
    REPLICATION_DELAY,
    Model,
    Value,
    View,
    series_of,
)
from .node import Node, RequestFailed
from .report import Report, log
from .workload import DAY_MS, ORDERING_GAP

# The points of a shard group, a query, a window or write, and a delete. They are a millisecond apart.
GROUP_POINTS, QUERY_POINTS, WINDOW_POINTS, DELETE_POINTS = 600, 60, 20, 5
# Sums exceed the precision of a float, but do not overflow.
VALUE_MAX = 2**62 // QUERY_POINTS
# Makes the batches worth compressing, which new nodes must not do while old ones remain.
TEXT = "padding " * 128
# The regex matches the first two measurements, and must spare the third.
MEASUREMENTS, REGEX = ("cpu_a", "cpu_b", "mem"), "/^cpu_/"


class Database(NamedTuple):
    name: str
    replicas: int
    consistency: str


@dataclass
class Tally:
    """Counts operations by name and node."""

    # Those that succeeded, and changed or checked at least one point.
    effective: Counter[tuple[str, Node]] = field(default_factory=Counter)
    failed: Counter[tuple[str, Node]] = field(default_factory=Counter)


class Client:
    def __init__(self, cluster: Cluster, report: Report, database: Database, seed: int) -> None:
        self.database = database
        self.tally = Tally()
        # Each returns whether it was effective.
        self.operations: dict[str, Callable[[Node], bool]] = {
            "write": self._overwrite,
            "delete by name": self._delete_by_name,
            "delete by tag": self._delete_by_tag,
            "delete by regex": self._delete_by_regex,
            "delete of a new measurement": self._delete_new_measurement,
            "raw query": lambda node: self._check_rows(node, *self._choose(QUERY_POINTS)),
            "mean": lambda node: self._check_aggregates(node, ["mean"]),
            "all aggregates": lambda node: self._check_aggregates(node, list(AGGREGATES)),
        }
        # Held during each operation, because the operator's thread also runs some.
        self.lock = threading.Lock()
        self._cluster = cluster
        self._report = report
        self._random = random.Random(f"{seed} {database.name}")
        self._models: defaultdict[str, Model] = defaultdict(Model)
        self._groups: list[range] = []

    def add_shard_group(self) -> None:
        """Fills the next older shard group. The first one is live."""
        start = (int(time.time() * 1000) // DAY_MS + 1 - 7 * len(self._groups)) * DAY_MS
        span = range(start, start + GROUP_POINTS)
        with self.lock, self._cluster.balancer.pick() as node:
            for measurement in MEASUREMENTS:
                self._write(node, measurement, span, "all")
            self._groups.append(span)

    def step(self) -> None:
        """Runs a random operation through a random node."""
        with self.lock, self._cluster.balancer.pick() as node:
            # Favors the operations that are behind, which shortens a stage.
            tally, candidates = self.tally, self._random.sample(list(self.operations), 4)
            name = min(candidates, key=lambda it: tally.effective[it, node] + tally.failed[it, node])
            kind = f"{name} through {'a new' if self._cluster.is_upgraded(node) else 'an old'} node"
            try:
                is_effective = self.operations[name](node)
                tally.effective[name, node] += is_effective
                self._report.count(kind, is_effective)
            except RequestFailed as error:
                if not tally.failed:
                    log(f"first error or warning in {self.database.name}: {error}")
                tally.failed[name, node] += 1
                self._report.count(f"{kind}, failed or warned")

    def create_measurement(self, node: Node) -> str:
        measurement = f"job_{len(self._models)}"
        self._write(node, measurement, self._groups[0][:1])
        return measurement

    def delete_measurement(self, node: Node, measurement: str) -> None:
        """Deletes the result of `create_measurement` by regex."""
        self._delete(node, f"DELETE FROM /^{measurement}$/", [measurement], self._groups[0][:1])

    def check_content(self, node: Node) -> None:
        """Compares all points with the models."""
        with self.lock:
            for measurement in self._models:
                for span in self._groups if measurement in MEASUREMENTS else self._groups[:1]:
                    self._check_rows(node, measurement, span)

    def _choose(self, length: int) -> tuple[str, range]:
        start = self._random.randrange(0, GROUP_POINTS, length)
        return self._random.choice(MEASUREMENTS), self._random.choice(self._groups)[start : start + length]

    def _overwrite(self, node: Node) -> bool:
        measurement, span = self._choose(WINDOW_POINTS)
        self._write(node, measurement, span)
        return self._check_rows(node, measurement, span)

    def _delete_by_name(self, node: Node) -> bool:
        measurement, span = self._choose(DELETE_POINTS)
        return self._delete(node, f"DELETE FROM {measurement} {where(span)}", [measurement], span)

    def _delete_by_tag(self, node: Node) -> bool:
        measurement, span = self._choose(DELETE_POINTS)
        statement = f"DELETE FROM {measurement} {where(span)} AND s = '{series_of(span.start)}'"
        return self._delete(node, statement, [measurement], span[:1])

    def _delete_by_regex(self, node: Node) -> bool:
        _, span = self._choose(DELETE_POINTS)
        return self._delete(node, f"DELETE FROM {REGEX} {where(span)}", MEASUREMENTS[:2], span)

    def _delete_new_measurement(self, node: Node) -> bool:
        with self._cluster.balancer.pick() as writer:
            measurement = self.create_measurement(writer)
        self.delete_measurement(node, measurement)
        return True

    def _write(self, node: Node, measurement: str, span: range, level: str | None = None) -> None:
        level, model = level or self.database.consistency, self._models[measurement]
        values: dict[int, Value] = {at: str(self._random.randint(-VALUE_MAX, VALUE_MAX)) for at in span}
        body = "\n".join(f'{measurement},s={series_of(at)} v={values[at]}i,text="{TEXT}" {at}' for at in span)
        time.sleep(ORDERING_GAP)
        model.record(values, OPTIONAL)
        path = f"/write?db={self.database.name}&precision=ms&consistency={level}"
        node.request("POST", path, body)
        model.record(values, View(node.pid, time.monotonic() + (0 if level == "all" else REPLICATION_DELAY)))

    def _delete(self, node: Node, statement: str, measurements: Iterable[str], span: range) -> bool:
        """Runs a statement that deletes `span` from `measurements`. Returns whether they had points there."""
        models = {name: self._models[name] for name in measurements}
        had_points = any(model.allowed(at, now(node)) != {None} for model in models.values() for at in span)
        time.sleep(ORDERING_GAP)
        for model in models.values():
            model.record(dict.fromkeys(span), OPTIONAL)
        node.query(statement, self.database.name)
        for model in models.values():
            model.record(dict.fromkeys(span), now(node))
        # A failed read must not make the caller repeat the delete, which would hide that it had no effect.
        with suppress(RequestFailed), self._cluster.balancer.pick() as reader:
            for measurement in models:
                self._check_rows(reader, measurement, span)
        return had_points

    def _check_rows(self, node: Node, measurement: str, span: range) -> bool:
        statement, view = f"SELECT s, v FROM {measurement} {where(span)}", now(node)
        rows = [(at, series, str(value)) for at, series, value in node.query(statement, self.database.name)]
        self._judge(node, statement, self._models[measurement].check_rows(span, view, rows))
        return bool(rows)

    def _check_aggregates(self, node: Node, functions: list[str]) -> bool:
        measurement, span = self._choose(QUERY_POINTS)
        statement = f"SELECT {', '.join(f'{it}(v)' for it in functions)} FROM {measurement} {where(span)}"
        width = self._random.choice([QUERY_POINTS, WINDOW_POINTS])
        if width == WINDOW_POINTS:
            statement += f" GROUP BY time({width}ms) fill(none)"
        model, view = self._models[measurement], now(node)
        rows = node.query(statement, self.database.name)
        windows = [range(start, start + width) for start in span[::width]]
        self._judge(node, statement, model.check_aggregates(windows, view, functions, rows))
        return any(model.integers(window, view) for window in windows)

    def _judge(self, node: Node, statement: str, findings: Iterable[str]) -> None:
        if errors := list(findings):
            source = f"{statement} on {self.database.name} through {node.name}"
            self._report.fail("wrong response", f"{source}: {len(errors)} differences: {errors[:3]}")


def now(node: Node) -> View:
    return View(node.pid, time.monotonic())


def where(span: range) -> str:
    return f"WHERE time >= {span.start}ms AND time < {span.stop}ms"
