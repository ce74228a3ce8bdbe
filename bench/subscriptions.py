#!/usr/bin/env python3
"""Measures what a durable subscription costs, and how fast it drains over a narrow link.

  cpu    Ingest CPU until every point is delivered, with a durable subscription versus a plain one
  drain  Time to deliver the backlog of an outage with a round trip of 100 ms, versus the time that the link
         needs for the same lines as one file from `gzip -6`. It starts when the destination is back.

A ratio is the median of three rounds. The two servers of a CPU ratio take turns, so that a drift in the
machine's speed affects both. The drains run side by side, each with a link of its own. The destination
discards what it receives.

Prints one line per result in the format of bench/measure, and progress to standard error.
"""

import argparse
import itertools
import random
import signal
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness import Node, log, started, wait_until
from shaped_link import ShapedLink, Side
from shared_server import ROUNDS, cpu_seconds, report_median, store
from system_harness.client import Client

CONNECTIONS = 4
# Each server has this many turns in a round. A turn ends when its points are delivered.
TURNS = 4
# Lines are generated for this many hosts, and repeated with later times and other values.
HOSTS, VARIANTS = 5000, 5
# Writers wait while a server is this far behind, because a plain subscription drops what exceeds 16 MiB.
LAG_BYTES_MAX = 8 << 20
WAIT_SECONDS = 120
ROUND_TRIP_SECONDS = 0.1
# As much as the link needs for a backlog.
DRAIN_SECONDS = 14
CPU_FIELDS = ["user", "system", "idle", "nice", "iowait", "irq", "softirq", "steal", "guest", "guest_nice"]

# Returns a line without its time for the host with this number.
LineFormat = Callable[[int, random.Random], str]


def tsbs_line(host: int, values: random.Random) -> str:
    tags = (
        f"hostname=host_{host},region=eu-west-{host % 9},datacenter=eu-west-{host % 9}{'abc'[host % 3]},"
        f"rack={host % 97},os=Ubuntu16.10,arch=x64,team=SF,service={host % 19},service_version={host % 2},"
        "service_environment=production"
    )
    return f"cpu,{tags} " + ",".join(f"usage_{name}={values.randrange(100)}i" for name in CPU_FIELDS)


def sensor_line(host: int, values: random.Random) -> str:
    return (
        f"climate,sensor=s{host},site=site{host % 20} temperature={values.uniform(15, 30):.1f},"
        f"humidity={values.uniform(30, 70):.1f},battery={values.randrange(100)}i"
    )


def float_line(host: int, values: random.Random) -> str:
    return f"signal,host=h{host} " + ",".join(f"f{number}={values.random()}" for number in range(4))


def bodies(line: LineFormat, lines_per_write: int) -> Iterator[bytes]:
    """Yields writes without end. A host has a point per second."""
    values, templates = random.Random(1), []
    for _ in range(VARIANTS):
        lines = [f"{line(host, values)} @\n" for host in range(HOSTS)]
        starts = range(0, HOSTS, lines_per_write)
        templates.append(["".join(lines[at : at + lines_per_write]).encode() for at in starts])
    for second, variant in enumerate(itertools.cycle(templates), int(time.time()) - 86_400):
        yield from (template.replace(b"@", b"%d" % second) for template in variant)


def as_forwarded(body: bytes) -> bytes:
    """Returns the lines with their times in nanoseconds."""
    return body.replace(b"\n", b"000000000\n")


class Destination(ThreadingHTTPServer):
    """Counts the text that it has yet to receive, so that nothing needs to poll the measured server."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self._missing_bytes, self._changed = 0, threading.Condition()

    def expect(self, text_bytes: int) -> None:
        with self._changed:
            self._missing_bytes += text_bytes
            self._changed.notify_all()

    def wait(self, missing_bytes_max: int = 0) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: self._missing_bytes <= missing_bytes_max, WAIT_SECONDS):
                sys.exit(f"a subscription has not delivered {self._missing_bytes} bytes")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Destination

    def handle(self) -> None:
        # This is how a durable subscription closes a connection.
        with suppress(ConnectionResetError):
            super().handle()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        # A gzip file ends with the length of its text.
        is_gzip = self.headers["Content-Encoding"] == "gzip"
        self.server.expect(-(int.from_bytes(body[-4:], "little") if is_gzip else len(body)))


@contextmanager
def destination() -> Iterator[Destination]:
    with Destination() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def forwarding(binary: Path, port: int, cores: int, destination_port: int, mode: str) -> Iterator[Node]:
    """Runs a server with a subscription. `mode` is `DURABLE` or empty."""
    with tempfile.TemporaryDirectory() as directory:
        node = Node(binary, Path(directory, "node"), port, "", cores)
        # A server that waits for its turn must not use the time to save and compact its shards.
        node.environment = {
            "TIDEMARK_DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION": "10m",
            "TIDEMARK_DATA_COMPACT_FULL_WRITE_COLD_DURATION": "4h",
        }
        with started([node]):
            node.query("CREATE DATABASE benchmark")
            url = f"http://127.0.0.1:{destination_port}"
            node.query(f"CREATE SUBSCRIPTION up ON benchmark.autogen DESTINATIONS ALL '{url}' {mode}")
            yield node


def measure_input(options: argparse.Namespace, name: str, writes: Iterator[bytes], per_turn: int) -> None:
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(CONNECTIONS))
        sinks = [stack.enter_context(destination()) for _ in range(2)]
        nodes = [
            stack.enter_context(forwarding(options.binary, options.port + 10 * side, 1, port, mode))
            for side, port, mode in [(0, sinks[0].server_port, "DURABLE"), (1, sinks[1].server_port, "")]
        ]
        clients = [[Client(node.address, keep_alive=True) for _ in range(CONNECTIONS)] for node in nodes]

        def send(side: int, turn: list[bytes], connection: int) -> None:
            for body in turn[connection::CONNECTIONS]:
                sinks[side].wait(LAG_BYTES_MAX)
                sinks[side].expect(len(as_forwarded(body)))
                store(clients[side][connection], body, {})

        def nanoseconds_per_byte(turns: int) -> tuple[float, float]:
            before, size = [cpu_seconds(node) for node in nodes], 0
            for _ in range(turns):
                turn = list(itertools.islice(writes, per_turn))
                size += sum(map(len, turn))
                for side, sink in enumerate(sinks):
                    list(pool.map(partial(send, side, turn), range(CONNECTIONS)))
                    sink.wait()
            durable, plain = (cpu_seconds(node) - start for node, start in zip(nodes, before, strict=True))
            return durable * 1e9 / size, plain * 1e9 / size

        # This creates the shards and the series.
        nanoseconds_per_byte(1)
        rounds = [nanoseconds_per_byte(TURNS) for _ in range(ROUNDS)]
    report_median("cpu", f"Ingest CPU for {name}, durable vs. plain, ns per byte", rounds, "<= 1.3")


def measure_cpu(options: argparse.Namespace) -> None:
    for name, line, lines_per_write, writes_per_turn in [
        ("TSBS", tsbs_line, 5000, 32),
        ("sensors", sensor_line, 5000, 80),
        ("random floats", float_line, 5000, 64),
        ("TSBS", tsbs_line, 30, 1000),
    ]:
        writes = bodies(line, lines_per_write)
        measure_input(options, f"{name} in writes of {lines_per_write} lines", writes, writes_per_turn)


@dataclass
class Drain:
    """One case. Its link is down while nothing listens on `relay_port`."""

    node: Node
    sink: Destination
    relay_port: int
    bits_per_second: int
    lines_per_write: int
    # The seconds that each round took, and those that its bytes need.
    rounds: list[tuple[float, float]] = field(default_factory=list)

    def fill(self, writes: Iterator[bytes]) -> float:
        """Writes a backlog, and returns the seconds that it needs."""
        client, compressor, size = Client(self.node.address, keep_alive=True), zlib.compressobj(6), 0
        while size * 8 < DRAIN_SECONDS * self.bits_per_second:
            body = next(writes)
            store(client, body, {})
            self.sink.expect(len(text := as_forwarded(body)))
            size += len(compressor.compress(text))
        return (size + len(compressor.flush())) * 8 / self.bits_per_second

    def run(self, needed_seconds: float) -> None:
        with ShapedLink() as link:
            link.shape(self.bits_per_second, ROUND_TRIP_SECONDS)
            link.relay(("127.0.0.1", self.relay_port), ("127.0.0.1", self.sink.server_port), Side.FAR)
            start = time.monotonic()
            self.sink.wait()
            # The link must also carry the last response.
            wait_until("the drain ends", lambda: not self.node.metric("subscription_backlog_points"), 0.05)
            self.rounds.append((time.monotonic() - start, needed_seconds))


def measure_drain(options: argparse.Namespace) -> None:
    cases = list(itertools.product([256_000, 2_000_000], [1, 8], [30, 5000]))
    with ExitStack() as stack:
        pool, drains = stack.enter_context(ThreadPoolExecutor(len(cases))), []
        for number, (bits_per_second, cores, lines_per_write) in enumerate(cases):
            port = options.port + 10 * number
            node = stack.enter_context(forwarding(options.binary, port, cores, port + 5, "DURABLE"))
            sink = stack.enter_context(destination())
            drains.append(Drain(node, sink, port + 5, bits_per_second, lines_per_write))
        writes = [bodies(tsbs_line, drain.lines_per_write) for drain in drains]
        for number in range(ROUNDS):
            log(f"round {number + 1} of the drains")
            needed = list(pool.map(Drain.fill, drains, writes))
            list(pool.map(Drain.run, drains, needed))
    for drain in drains:
        cores_name = "1 core" if drain.node.cores == 1 else f"{drain.node.cores} cores"
        rate = f"{drain.bits_per_second // 1000} kbit/s"
        case = f"{rate}, {cores_name}, writes of {drain.lines_per_write} lines"
        report_median("drain", f"Drain at {case} vs. the gzipped lines, s", drain.rounds, "<= 1.5")


PARTS = {"cpu": measure_cpu, "drain": measure_drain}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("--only", choices=list(PARTS), help="measure only this part")
    parser.add_argument("--port", type=int, default=28900, help="the first of 80 loopback ports")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    for part in [options.only] if options.only else PARTS:
        PARTS[part](options)


if __name__ == "__main__":
    main()
