"""Reads of one day of 800 series from a node with 256 MiB: several at once, and interrupted ones."""

import random
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from system_harness.waiting import TIMEOUT

from .report import Report, expect
from .servers import Node, Prometheus, failure, serve

DATABASE = "large"
SERIES, SCRAPES, INTERVAL_MS = 800, 5760, 15_000
START_MS = 1_767_225_600_000
END_SECONDS = (START_MS + SCRAPES * INTERVAL_MS) // 1000
# Random integers, whose sum is exact. They make a response of about 20 MB, more than socket buffers hold.
VALUE_BITS = 28
# Some tens of series.
BYTES_BEFORE_INTERRUPTION = 1 << 20


def total_of(matcher: str) -> str:
    return f"sum(sum_over_time(load{{{matcher}}}[2d]))"


def load(node: Node) -> int:
    """Returns the sum of all values."""
    node.result(f"CREATE DATABASE {DATABASE}")
    values = random.Random(1).choices(range(1 << VALUE_BITS), k=SCRAPES)
    lines = "".join(f"load,id=@ value={it} {START_MS + at * INTERVAL_MS}\n" for at, it in enumerate(values))
    for first in range(0, SERIES, 10):
        node.write(DATABASE, "".join(lines.replace("@", str(it)) for it in range(first, first + 10)))
    return SERIES * sum(values)


class Proxy:
    """Relays requests in one version of HTTP, and calls `interrupt` in the middle of a response.

    In HTTP/1.0, a response ends with its connection, so only the content can show that it is incomplete.
    """

    def __init__(self, stack: ExitStack, node: Node, version: str, interrupt: Callable[[], None]) -> None:
        self.has_interrupted = False
        proxy, (host, port) = self, node.address.split(":")

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                headers = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
                head = f"POST {self.path} {version}\r\n{headers}Connection: close\r\n\r\n"
                with socket.socket() as upstream, suppress(ConnectionError):
                    upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
                    upstream.settimeout(TIMEOUT)
                    upstream.connect((host, int(port)))
                    upstream.sendall(head.encode() + self.rfile.read(int(self.headers["Content-Length"])))
                    relayed = 0
                    while data := upstream.recv(1 << 16):
                        self.wfile.write(data)
                        relayed += len(data)
                        if relayed > BYTES_BEFORE_INTERRUPTION and not proxy.has_interrupted:
                            interrupt()
                            proxy.has_interrupted = True

        self.address = serve(stack, Handler)


def run(report: Report, stack: ExitStack, binary: Path, prometheus: Path, root: Path) -> None:
    node = Node(stack, binary, root / "large")
    node.start()
    total = load(node)
    reader = Prometheus(stack, prometheus, root / "large-reader", {})
    reader.read_from(node.address, DATABASE)

    # Prometheus opens all selectors of an expression, and then drains one after the other.
    for count in (1, 4):
        with report.check(f"an expression with {count} large selector(s) in 256 MiB"):
            expression = " + ".join(total_of(f'id!="none-{it}"') for it in range(count))
            values = [float(it["value"][1]) for it in reader.query(expression, time=END_SECONDS)]
            expect(values == [count * total], f"got {values}, expected {count * total}")

    def kill_query() -> None:
        (query,) = (it for it in node.rows("SHOW QUERIES") if "load" in it["query"])
        node.result(f"KILL QUERY {query['qid']}")

    for version in ("HTTP/1.1", "HTTP/1.0"):
        for name, interrupt in (("KILL QUERY", kill_query), ("a crash", node.kill)):
            with report.check(f"{name} during a read over {version} is an error or a warning"):
                proxy = Proxy(stack, node, version, interrupt)
                reader.read_from(proxy.address, DATABASE)
                response = reader.response(total_of(""), time=END_SECONDS)
                expect(proxy.has_interrupted, f"the read was not interrupted: {response}")
                expect(bool(failure(response)), f"got {response}; the complete result is {total}")
            if not node.is_running():
                node.start()
