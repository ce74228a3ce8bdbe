"""The clients: a writer and a reader for each node, and one client that deletes through any node."""

import itertools
import random
import threading
from collections.abc import Callable
from functools import partial
from typing import get_args

from . import api, schema
from .history import Delete, History, Level, Outcome, Point, Read, Series, Write

# The mean pause between one client's requests, in seconds.
WRITE_PAUSE = 0.25
READ_PAUSE = 0.5
DELETE_PAUSE = 2.0
# Overwrites and deletes affect only the points of the last few seconds. Otherwise later changes would hide
# the damage that a fault did.
WINDOW = 8


class Workload:
    def __init__(self, history: History, seed: int) -> None:
        self._history = history
        self._seed = seed
        self._values = itertools.count(1)

    def clients(self, stop: threading.Event, suspend: threading.Event) -> list[Callable[[], None]]:
        """Returns one function for each client, which runs until `stop` is set."""

        def repeat(name: str, pause: float, step: Callable[[random.Random], None]) -> None:
            rng = random.Random(f"{self._seed} {name}")
            while not stop.wait(rng.uniform(0, 2 * pause)):
                if not suspend.is_set():
                    step(rng)

        steps: list[tuple[str, float, Callable[[random.Random], None]]]
        steps = [("deleter", DELETE_PAUSE, self._delete)]
        for node in range(1, self._history.nodes + 1):
            steps.append((f"writer {node}", WRITE_PAUSE, partial(self._write_random, node)))
            steps.append((f"reader {node}", READ_PAUSE, partial(self._read_random, node)))
        return [partial(repeat, *step) for step in steps]

    def write_every_series(self) -> bool:
        points = [Point(series, 0) for series in schema.ALL_SERIES]
        return self._write(1, "all", next(self._values), points)

    def read_every_series(self) -> None:
        for node in range(1, self._history.nodes + 1):
            for series in schema.ALL_SERIES:
                self._read(node, series)

    def _recent_offset(self, rng: random.Random) -> int:
        return int(self._history.now()) + rng.randrange(WINDOW)

    def _write_random(self, node: int, rng: random.Random) -> None:
        value = next(self._values)
        points = [
            Point(series, value if series.measurement == schema.APPENDED else self._recent_offset(rng))
            for series in rng.sample(schema.ALL_SERIES, rng.randint(1, 4))
        ]
        self._write(node, rng.choice(get_args(Level)), value, points)
        # Sometimes check at once that the node returns its own write.
        if rng.random() < 0.1:
            self._read(node, points[0].series)

    def _write(self, node: int, level: Level, value: int, points: list[Point]) -> bool:
        history = self._history
        start = history.now()
        response = api.write(node, level, [schema.to_line(point, value) for point in points])
        history.writes.append(
            Write(node, start, history.now(), response.outcome, level, value, tuple(points))
        )
        return response.ok

    def _read_random(self, node: int, rng: random.Random) -> None:
        self._read(node, rng.choice(schema.ALL_SERIES))

    def _read(self, node: int, series: Series) -> None:
        history = self._history
        start = history.now()
        response = api.query(node, f"SELECT v {schema.from_clause(series)}")
        end = history.now()
        if response.ok:
            rows = response.rows
            values = {schema.to_point(series.measurement, series.tag, row["time"]): row["v"] for row in rows}
            history.reads.append(Read(node, start, end, series, values, response.warning))

    def _delete(self, rng: random.Random) -> None:
        history = self._history
        node = rng.randint(1, history.nodes)
        series: Series | None = None
        offsets = range(0)
        measurement, statement = schema.DROPPED, f"DROP MEASUREMENT {schema.DROPPED}"
        if rng.random() < 0.85:
            measurement = schema.CHANGED
            series = rng.choice([series for series in schema.ALL_SERIES if series.measurement == measurement])
            end = self._recent_offset(rng)
            offsets = range(max(0, end - WINDOW), end)
            statement = f"DELETE {schema.from_clause(series, offsets)}"
        start = history.now()
        response = api.query(node, statement)
        outcome = Outcome.UNKNOWN if response.warning else response.outcome
        history.deletes.append(Delete(node, start, history.now(), outcome, measurement, series, offsets))
