"""Clients that never retry. Each error, warning and incomplete result is recorded as a failure."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Any

from system_harness.client import (
    Client,
    NoResponse,
    first_result,
    named_rows,
    query_path,
)
from system_harness.waiting import TIMEOUT, NotYet, retry

SERIES = 24
PAUSE_SECONDS = 0.05

# An export is far larger than the socket buffers, so its scans run for most of its time.
EXPORT_ROWS = 24_000
EXPORT_ROW_BYTES = 2_000
EXPORT_SECONDS = 10

FAILURES_SHOWN = 20


class Violation(Exception):
    """The cluster broke a promise."""


def checked_rows(text: str) -> list[dict[str, Any]]:
    result = first_result(text)
    if problem := result.get("error") or result.get("messages"):
        raise Violation(problem)
    return named_rows(result)


def query(client: Client, statement: str) -> list[dict[str, Any]]:
    status, text = client.request("GET", query_path(statement, db="db"))
    if status != 200:
        raise Violation(f"{status} {text.strip()}")
    return checked_rows(text)


def write(client: Client, lines: Iterator[str], consistency: str) -> None:
    status, text = client.request("POST", f"/write?db=db&consistency={consistency}", "\n".join(lines))
    if status != 204:
        raise Violation(f"{status} {text.strip()}")


class Workload:
    def __init__(self, address: str, replicas: int) -> None:
        self._address, self._replicas = address, replicas
        self._is_stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._succeeded: Counter[str] = Counter()
        self._failures: list[str] = []
        self._timestamps = itertools.count(time.time_ns(), 1_000_000)

    def start(self) -> None:
        self._load()
        # A quorum of two replicas is both of them.
        levels = ["any", "one", "quorum" if self._replicas > 2 else "one"]
        for level in levels:
            self._repeat("writes", self._writer(level))
        for _ in range(2):
            self._repeat("dashboards", self._dashboard())
            self._repeat("exports", self._export)

    def stop(self) -> None:
        self._is_stopping.set()
        for thread in self._threads:
            thread.join()

    def summary(self) -> str:
        with self._lock:
            counts = [f"{count} {kind}" for kind, count in sorted(self._succeeded.items())]
            return ", ".join([*counts, f"{len(self._failures)} failures"])

    def verify(self) -> None:
        """Stops the clients. Raises `Violation` if one has failed, or if an acknowledged point is missing."""
        self.stop()
        if self._failures or len(self._succeeded) < 3:
            raise Violation("\n".join([self.summary(), *self._failures[:FAILURES_SHOWN]]))

        def count_points() -> None:
            count = query(Client(self._address), "SELECT count(v) FROM live")[0]["count"]
            if count != SERIES * self._succeeded["writes"]:
                raise NotYet(f"{count} points after {self.summary()}")

        retry(count_points, 10)

    def _load(self) -> None:
        client, text = Client(self._address), "x" * EXPORT_ROW_BYTES

        def create() -> None:
            status, body = client.request(
                "POST", query_path(f"CREATE DATABASE db WITH REPLICATION {self._replicas}")
            )
            if status != 200 or "error" in first_result(body):
                raise NotYet(body)

        retry(create)
        for first in range(0, EXPORT_ROWS, 1_000):
            rows = range(first, first + 1_000)
            write(client, (f'history,s=s{row % SERIES} v="{text}" {row}' for row in rows), "all")

    def _repeat(self, kind: str, request: Callable[[], None]) -> None:
        def run() -> None:
            while not self._is_stopping.wait(PAUSE_SECONDS):
                try:
                    request()
                    with self._lock:
                        self._succeeded[kind] += 1
                except (Violation, NoResponse, OSError, HTTPException, ValueError, LookupError) as error:
                    with self._lock:
                        self._failures.append(f"{time.strftime('%H:%M:%S', time.gmtime())} {kind}: {error!r}")

        self._threads.append(threading.Thread(target=run))
        self._threads[-1].start()

    def _writer(self, consistency: str) -> Callable[[], None]:
        client = Client(self._address, keep_alive=True)

        def request() -> None:
            timestamp = next(self._timestamps)
            write(client, (f"live,s=s{series} v=1 {timestamp}" for series in range(SERIES)), consistency)

        return request

    def _dashboard(self) -> Callable[[], None]:
        client = Client(self._address, keep_alive=True)

        def request() -> None:
            query(client, "SELECT mean(v) FROM live WHERE time > now() - 1h GROUP BY time(10m), s")
            query(client, "SELECT last(v) FROM live WHERE s = 's1'")
            if (count := len(query(client, "SHOW TAG VALUES FROM history WITH KEY = s"))) != SERIES:
                raise Violation(f"{count} of {SERIES} tag values")

        return request

    def _export(self) -> None:
        begun, count = time.monotonic(), 0
        with closing(HTTPConnection(self._address, timeout=TIMEOUT)) as connection:
            connection.request(
                "GET", query_path("SELECT v FROM history", db="db", chunked="true", chunk_size="100")
            )
            response = connection.getresponse()
            if response.status != 200:
                raise Violation(f"{response.status} {response.read().decode().strip()}")
            for line in response:
                count += len(checked_rows(line.decode()))
                time.sleep(max(0, begun + EXPORT_SECONDS * count / EXPORT_ROWS - time.monotonic()))
        if count != EXPORT_ROWS:
            raise Violation(f"{count} of {EXPORT_ROWS} rows")
