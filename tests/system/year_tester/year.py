"""A year with constant retention. The clock jumps from one evening to the next, when the clients work.

A restart would hide leaks, so from month 2 to month 12 only the last node of a cluster restarts.
"""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from pathlib import Path

from system_harness.client import query_path
from system_harness.waiting import NotYet

from .clock import DAY, HOUR, Clock
from .model import (
    CONTINUOUS_QUERY,
    DAILY,
    HOURLY,
    METRICS,
    MONTH_DAYS,
    POLICIES,
    ROLLUP,
    Model,
    points_of,
)
from .node import MIB, Node, Violation
from .usage import Meter

BUDGET_BYTES = 128 * MIB
SETTINGS = f"""\
[engine]
cores = 2
pin-cores = "never"
memory = {BUDGET_BYTES}
[retention]
check-interval = "1s"
[anti-entropy]
enabled = true
"""
REMEMBERED_PROPOSALS = 4096
# No shard group starts or expires for the next 50 minutes.
EVENING = 23 * HOUR + 10 * 60


class Year:
    def __init__(self, binary: Path, root: Path, ports: range, step_days: int) -> None:
        """Uses a node for every two ports. Clients work once in `step_days`."""
        self._clock, self._model = Clock(root), Model()
        program = [*self._clock.wrapper, str(binary)]
        self._nodes = [Node(program, root / f"node{n}", port) for n, port in enumerate(ports[::2], 1)]
        self._step_days = step_days
        self._day = int(self._clock.now()) // DAY
        self._first_day = self._day
        self._meters: list[Meter] = []

    def run(self) -> None:
        try:
            self._start()
            for month in range(1, 13):
                self._run_month(month)
            if growth := [line for meter in self._meters for line in meter.growth()]:
                raise Violation("\n".join(growth))
            for end in (Node.kill, Node.stop):
                for node in self._nodes:
                    end(node)
                self._resume()
                self._load_dashboard()
                for meter in self._meters:
                    self._clock.until(partial(meter.measure, at_rest=True))
        finally:
            for node in self._nodes:
                node.kill()

    def _start(self) -> None:
        first = self._nodes[0]
        for node in self._nodes:
            node.write_config("" if node is first else first.rpc_address, SETTINGS)
            node.start()
            self._clock.until(partial(node.request, "/ready"))
        self._clock.until(self._check_healthy)
        self._meters = [Meter(node, BUDGET_BYTES) for node in self._nodes]
        self._execute("CREATE DATABASE db")
        for policy in POLICIES:
            self._execute(
                f"CREATE RETENTION POLICY {policy.name} ON db DURATION {policy.duration}s "
                f"REPLICATION {min(2, len(self._nodes))} SHARD DURATION {policy.group}s"
            )
        self._execute(f"CREATE CONTINUOUS QUERY sums ON db BEGIN {CONTINUOUS_QUERY} END")
        if len(self._nodes) > 1:
            self._fill_raft_history()

    def _fill_raft_history(self) -> None:
        """These bounded buffers would otherwise fill over twenty months, and look like a leak."""
        changes = [f"ALTER RETENTION POLICY {name} ON db DEFAULT" for name in (DAILY.name, "autogen")]
        for _ in range(REMEMBERED_PROPOSALS // 64):
            self._execute(";".join(changes * 32))

    def _run_month(self, month: int) -> None:
        self._run_day(month)
        with ExitStack() as connections:
            self._connect_slow_clients(connections)
            # The server must free their memory while they are still connected.
            self._run_day(month)
        if month == 1 or len(self._nodes) > 1:
            self._restart_last_node(month)
        for _ in range(MONTH_DAYS // self._step_days - 2):
            self._run_day(month)
        for meter in self._meters:
            print(f"month {month:2}, {meter.node.name}: {meter.average(month)}", flush=True)

    def _run_day(self, month: int) -> None:
        self._model.roll_up(self._day)
        self._day += self._step_days
        now = self._day * DAY + EVENING
        self._advance_to(now)
        self._model.remove(lambda point: point.expiry() < now)
        self._clock.until(self._check_healthy)
        self._clock.until(self._check_expired)
        self._clock.until(partial(self._model.check_sums, self._coordinator(), ROLLUP, "cpu"))
        self._write(self._coordinator(), "all")
        self._model.points += points_of(self._day)
        self._delete(self._day - self._step_days)
        self._load_dashboard()
        for meter in self._meters:
            meter.months.setdefault(month, []).append(self._clock.until(partial(meter.measure, at_rest=True)))

    def _advance_to(self, time: int) -> None:
        # glommio's accounting overflows if one poll takes five days. Every core runs for the metrics.
        while time - self._clock.now() > 4 * DAY:
            self._clock.advance(3 * DAY)
            for node in self._nodes:
                self._clock.until(node.metrics)
        self._clock.advance(time - self._clock.now())

    def _turn(self) -> int:
        """Numbers the working days of a month, so that all months have the same work."""
        return (self._day - self._first_day) % MONTH_DAYS // self._step_days

    def _coordinator(self) -> Node:
        return self._nodes[self._turn() % len(self._nodes)]

    def _execute(self, statement: str) -> None:
        self._clock.until(partial(self._coordinator().query, statement))

    def _write(self, node: Node, consistency: str) -> None:
        points = points_of(self._day)
        for policy in (HOURLY, DAILY):
            path = f"/write?db=db&rp={policy.name}&precision=s&consistency={consistency}"
            body = "\n".join(point.line() for point in points if point.policy is policy)
            self._clock.until(partial(node.request, path, body))

    def _delete(self, day: int) -> None:
        kind = self._turn() % 3
        if kind == 0:
            self._execute(f"DROP MEASUREMENT job{day}")
            self._model.remove(lambda point: point.measurement == f"job{day}")
        elif kind == 1:
            self._execute(f"DROP SERIES FROM pod WHERE id = 'p{day}-0'")
            self._model.remove(lambda point: point.id == f"p{day}-0")
        else:
            self._execute(f"DELETE FROM pod WHERE time = {day * DAY}s")
            self._model.remove(lambda point: point.measurement == "pod" and point.time == day * DAY)

    def _load_dashboard(self) -> None:
        metric = f"exporter_component_{self._day % METRICS}_seconds_total"
        sources = [(policy, "cpu") for policy in POLICIES] + [(DAILY, "pod"), (DAILY, metric)]
        panels = [partial(self._model.check_sums, self._coordinator(), *source) for source in sources]
        panels.append(partial(self._model.check_schema, self._coordinator()))

        def load() -> None:
            with ThreadPoolExecutor(len(panels)) as browser:
                list(browser.map(lambda panel: panel(), panels))

        self._clock.until(load)

    def _connect_slow_clients(self, connections: ExitStack) -> None:
        """Leaves unfinished a request's head, a request's body, and the reading of a large response."""
        statement = "SELECT max(v) FROM daily.cpu WHERE time > now() - 1d GROUP BY id, time(2s)"
        for request in [
            "GET /ping HT",
            "POST /write?db=db&rp=daily HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\ncut v=1\n",
            f"GET {query_path(statement, db='db', chunked='true')} HTTP/1.1\r\nHost: a\r\n\r\n",
        ]:
            client = connections.enter_context(socket.socket())
            # These keep the kernel from buffering megabytes of the response.
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1024)
            client.settimeout(60)
            client.connect(("127.0.0.1", self._nodes[0].port))
            client.sendall(request.encode())
        if (status := client.recv(12)) != b"HTTP/1.1 200":
            raise Violation(f"{statement}: {status!r}")
        self._clock.until(partial(self._meters[0].measure, at_rest=False))

    def _restart_last_node(self, month: int) -> None:
        *others, last = self._nodes
        (last.kill if month % 2 else last.stop)()
        for node in others:
            # Repeats the day's points, so that there are hints.
            self._write(node, "any")
        self._resume()

    def _resume(self) -> None:
        for node in self._nodes:
            if not node.is_running():
                node.start()
        self._clock.until(self._check_healthy)

    def _check_healthy(self) -> None:
        for node in self._nodes:
            node.request("/ready")
        for node in self._nodes if len(self._nodes) > 1 else []:
            metrics = node.metrics()
            state = [metrics[name] for name in ("meta_voters", "peer_up", "under_replicated_shards")]
            if state != [len(self._nodes), len(self._nodes) - 1, 0]:
                raise NotYet(f"{node.name}: voters, reachable peers and under-replicated shards are {state}")

    def _check_expired(self) -> None:
        for group in self._coordinator().query("SHOW SHARD GROUPS"):
            if datetime.fromisoformat(group["expiry_time"]).timestamp() < self._day * DAY + EVENING:
                raise NotYet(f"retention has not deleted {group}")
