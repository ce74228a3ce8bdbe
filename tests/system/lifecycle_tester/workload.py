"""The clients. Each has its own measurement and model, and sends each request through a random node.

Appenders write live points on a fixed schedule, and time them. Editors write, overwrite, delete and query,
both live and historical points.
"""

import base64
import random
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from .cluster import Cluster
from .model import OPTIONAL, REPLICATION_DELAY, Model, Value, View, series_of
from .node import Node, RequestFailed
from .report import Report

DAY_MS = 86_400_000
# The relative sizes of the historical shard groups. Editors change only the first three.
GROUP_WEIGHTS = (13, 1, 3, 8, 2, 21)
CHANGED_GROUPS = 3
HISTORICAL_VALUE_BYTES, LIVE_VALUE_BYTES = 1000, 12
# Points per request.
WRITE_POINTS, QUERY_POINTS, BULK_POINTS = 10, 100, 2000
APPENDERS_PER_DATABASE = 2
# Changes through different nodes are ordered only if this many seconds apart (docs/guarantees.md).
ORDERING_GAP = 0.01


class Outage(IntEnum):
    """Determines which requests may fail or warn. No response may ever be wrong."""

    NONE = 0
    # Only writes at `all`.
    RESTART = 1
    # Any request.
    CRASH = 2


@dataclass
class Database:
    name: str
    consistency: str


class Sample(NamedTuple):
    due: float
    # Counted from `due`, so that a stall also counts for the writes that it delays.
    seconds: float


def chunks(span: range) -> Iterator[range]:
    return (span[at : at + BULK_POINTS] for at in range(0, len(span), BULK_POINTS))


class Client:
    def __init__(self, workload: "Workload", database: Database, measurement: str, seed: int) -> None:
        # Held during each action of an editor, which two threads use.
        self.lock = threading.Lock()
        self._workload = workload
        self._report = workload.report
        self._database = database
        self._measurement = measurement
        self._random = random.Random(f"{seed} {database.name} {measurement}")
        self._model = Model()
        # Ahead of the clock, so that the shard group cannot end during the run.
        start = int(time.time() * 1000) + DAY_MS
        self._live = self._last_changed = range(start, start)
        self._history: list[range] = []

    def load_group(self, size: int) -> None:
        """Fills the next older shard group with `size` bytes."""
        start = self._live.start - (len(self._history) + 2) * 7 * DAY_MS
        self._history.append(range(start, start + size // HISTORICAL_VALUE_BYTES))
        for chunk in chunks(self._history[-1]):
            self._write("bulk write", chunk)

    def append(self) -> None:
        self._live = range(self._live.start, self._live.stop + WRITE_POINTS)
        self._write("write", self._live[-WRITE_POINTS:])

    def edit(self) -> None:
        time.sleep(ORDERING_GAP)
        changeable = [self._live, *self._history[:CHANGED_GROUPS]]
        choice = self._random.random()
        if choice < 0.1:
            self.append()
        elif choice < 0.4:
            self._write("overwrite", self._choose(changeable, WRITE_POINTS))
        elif choice < 0.45:
            self._delete(self._choose(changeable, WRITE_POINTS))
        else:
            span = self._choose([self._live, *self._history], QUERY_POINTS)
            check = self._random.choice([self._check_rows, self._check_count])
            with self._request("query") as node:
                check(node, self._last_changed if choice < 0.6 else span)

    def check_content(self, node: Node) -> None:
        spans = [*self._history, self._live]
        points = sum(self._check_rows(node, chunk) for span in spans for chunk in chunks(span))
        ((_, total),) = node.query(f"SELECT count(v) FROM {self._measurement}", self._database.name)
        if total != points:
            self._judge(node, [f"a total of {total} points instead of {points}"])

    def _choose(self, spans: list[range], length: int) -> range:
        span = self._random.choice(spans)
        return span[self._random.randrange(len(span)) :][:length]

    def _source(self, span: range) -> str:
        return f"FROM {self._measurement} WHERE time >= {span.start}ms AND time < {span.stop}ms"

    @contextmanager
    def _request(self, kind: str, excuse: Outage = Outage.CRASH) -> Iterator[Node]:
        """Picks a node. A failure of the request ends the block, and is reported."""
        outage = self._workload.outage
        try:
            with self._workload.cluster.balancer.pick() as node:
                yield node
            self._report.count(f"{kind} requests that succeeded")
        except RequestFailed as error:
            if (outage := max(outage, self._workload.outage)) >= excuse:
                self._report.count(f"{kind} requests that failed or warned in a {outage.name.lower()}")
            else:
                self._report.fail(f"{kind} failed or warned", f"{self._database}: {error}")

    def _write(self, kind: str, span: range) -> None:
        size = LIVE_VALUE_BYTES if span.start in self._live else HISTORICAL_VALUE_BYTES
        values: dict[int, Value] = {
            at: base64.b64encode(self._random.randbytes(size * 3 // 4)).decode() for at in span
        }
        body = "\n".join(f'{self._measurement},s={series_of(at)} v="{values[at]}" {at}' for at in span)
        level, visibility = self._database.consistency, OPTIONAL
        path = f"/write?db={self._database.name}&precision=ms&consistency={level}"
        with self._request(f"{kind} ({level})", Outage.RESTART if level == "all" else Outage.CRASH) as node:
            node.request("POST", path, body)
            visibility = View(node.pid, time.monotonic() + (0 if level == "all" else REPLICATION_DELAY))
        self._model.record(values, visibility)
        self._last_changed = span

    def _delete(self, span: range) -> None:
        statement, deleted, visibility = f"DELETE {self._source(span)}", span, OPTIONAL
        if self._random.random() < 0.5:
            statement, deleted = f"{statement} AND s = '{series_of(span.start)}'", span[:1]
        with self._request("delete") as node:
            node.query(statement, self._database.name)
            visibility = View(node.pid, time.monotonic())
        self._model.record(dict.fromkeys(deleted), visibility)
        self._last_changed = span

    def _check_rows(self, node: Node, span: range) -> int:
        view = View(node.pid, time.monotonic())
        rows = node.query(f"SELECT s, v {self._source(span)}", self._database.name)
        self._judge(node, list(self._model.check_rows(span, view, rows)))
        self._report.count("rows compared with the model", len(rows))
        return len(rows)

    def _check_count(self, node: Node, span: range) -> int:
        view = View(node.pid, time.monotonic())
        rows = node.query(f"SELECT count(v) {self._source(span)}", self._database.name)
        count: int = sum(count for _, count in rows)
        self._judge(node, [f"{it} in {span}" for it in self._model.check_count(span, view, count)])
        return count

    def _judge(self, node: Node, errors: list[str]) -> None:
        if errors:
            source = f"{self._database.name}..{self._measurement} through {node.name}"
            self._report.fail("wrong response", f"{source}: {len(errors)} differences: {errors[:3]}")


class Workload:
    def __init__(self, cluster: Cluster, report: Report, seed: int, megabytes: int, write_rate: int) -> None:
        self.cluster = cluster
        self.report = report
        self.outage = Outage.NONE
        self.samples: list[Sample] = []
        # Named for their replication factors. `single` has two replicas whenever a node goes down.
        self.single = Database("single", "all")
        self.databases = [self.single, Database("double", "all"), Database("triple", "quorum")]
        self._editors = [Client(self, database, "edited", seed) for database in self.databases]
        self._appenders = [
            Client(self, database, f"appended{number}", seed)
            for number in range(APPENDERS_PER_DATABASE)
            for database in self.databases
        ]
        self._bytes_per_weight = megabytes * 1_000_000 // sum(GROUP_WEIGHTS) // len(self._editors)
        self._interval = len(self._appenders) / write_rate
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []

    def load_groups(self, weights: tuple[int, ...]) -> None:
        for weight in weights:
            for client in self._editors:
                with client.lock:
                    client.load_group(weight * self._bytes_per_weight)

    def start(self) -> None:
        for client in self._editors:
            client.append()
            self._spawn(self._edit, client)
        for client in self._appenders:
            self._spawn(self._append, client)
            time.sleep(self._interval / len(self._appenders))

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def check_content(self, node: Node) -> None:
        """Compares all points with the models. The clients must have stopped."""
        for client in self._editors + self._appenders:
            client.check_content(node)

    def _spawn(self, loop: Callable[[Client], None], client: Client) -> None:
        def run() -> None:
            try:
                loop(client)
            except Exception:  # noqa: BLE001 (the run must not pass without this client)
                self.report.fail("a client stopped", traceback.format_exc())

        self._threads.append(threading.Thread(target=run))
        self._threads[-1].start()

    def _edit(self, client: Client) -> None:
        while not self._stopping.wait(self._interval):
            with client.lock:
                client.edit()

    def _append(self, client: Client) -> None:
        due = time.monotonic()
        while not self._stopping.wait(due - time.monotonic()):
            client.append()
            self.samples.append(Sample(due, time.monotonic() - due))
            # The backlog of an outage must not reach into a measurement.
            due = (time.monotonic() if self.outage else due) + self._interval
