#!/usr/bin/env python3
"""Measures how long hints take to drain over a narrow link, compared with the time that their bytes need.

One of two nodes is stopped, the other queues 20 seconds' worth of hints, and the first returns behind a link
with a round trip of 100 ms. The time runs from the start of its process until the last hint is gone. Packet
headers, the start itself and the cluster's own traffic all count against the result.

The cases run side by side, and a result is the median of three rounds. Prints one line per result in the
format of bench/measure, and progress to standard error.
"""

import argparse
import itertools
import random
import signal
import statistics
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import (
    START_SECONDS,
    Node,
    is_fully_replicated,
    log,
    report,
    report_ratio,
    started,
    wait_until,
)
from shaped_link import ShapedLink, Side

ROUND_TRIP_SECONDS = 0.1
BACKLOG_SECONDS = 20
# A drain is abandoned after this many times what its bytes need.
RATIO_MAX = 6
HOSTS, POINTS_PER_HOST = 200, 10


@dataclass(frozen=True)
class Case:
    kilobits_per_second: int
    cores: int

    def __str__(self) -> str:
        return f"{self.kilobits_per_second} kbit/s, {self.cores} core{'s' if self.cores > 1 else ''}"


CASES = [Case(rate, cores) for rate in (256, 2000) for cores in (1, 8)]


@dataclass
class Drain:
    seconds: float
    needed_seconds: float
    # The bytes on the link, in both directions, over the bytes of the hints.
    traffic_ratio: float


def queue_hints(node: Node, size: float) -> int:
    """Writes until the node has `size` bytes of hints. Returns the number of points."""
    generator = random.Random(1)
    for request in itertools.count():
        if node.metric("hint_bytes") >= size:
            break
        first = START_SECONDS + request * POINTS_PER_HOST
        lines = (
            f"m,host=host{host} value={generator.random()} {first + step}"
            for host, step in itertools.product(range(HOSTS), range(POINTS_PER_HOST))
        )
        status, body = node.request("/write?db=benchmark&precision=s", "\n".join(lines).encode())
        if status != 204:
            sys.exit(f"a write failed with status {status}: {body[:500]!r}")
    return request * HOSTS * POINTS_PER_HOST


def drain(binary: Path, prepared: threading.Barrier, port: int, case: Case) -> Drain:
    bytes_per_second = case.kilobits_per_second * 1000 / 8
    with tempfile.TemporaryDirectory() as directory, ShapedLink() as link:
        near = Node(binary, Path(directory, "near"), port, "", case.cores)
        far = Node(binary, Path(directory, "far"), port + 10, f"127.0.0.2:{port + 2}", case.cores)
        near.environment = link.relay_node(near.port + 2, Side.NEAR)
        far.environment = link.relay_node(far.port + 2, Side.FAR)
        with started([near]):
            try:
                far.start()
                near.query("CREATE DATABASE benchmark WITH REPLICATION 2")
                near.write([f"m,host=host{host} value=0 {START_SECONDS}" for host in range(HOSTS)])
                wait_until("both nodes are up to date", lambda: is_fully_replicated(near), 0.2)
                far.stop()
                points = queue_hints(near, BACKLOG_SECONDS * bytes_per_second)
                size = near.metric("hint_bytes")
                link.shape(8 * bytes_per_second, ROUND_TRIP_SECONDS)
                # Otherwise, the load of one case would compete with the drain of another.
                prepared.wait()
                began, sent_before = time.monotonic(), sum(link.bytes_sent_to)
                deadline = began + RATIO_MAX * size / bytes_per_second
                far.spawn(binary)
                while (left := near.metric("hint_bytes")) and time.monotonic() < deadline:
                    time.sleep(0.1)
                seconds, sent = time.monotonic() - began, sum(link.bytes_sent_to) - sent_before
                log(f"{case}: {size - left:.0f} of {size:.0f} bytes in {seconds:.1f} s; {sent} on the link")
                if not left and (delivered := near.metric("hint_points_sent_total")) < points:
                    sys.exit(f"{case}: the hints are gone, but only {delivered} of {points} points were sent")
                return Drain(float("inf") if left else seconds, size / bytes_per_second, sent / size)
            finally:
                far.kill()


def run_round(options: argparse.Namespace) -> list[Drain]:
    prepared = threading.Barrier(len(CASES))
    with ThreadPoolExecutor(len(CASES)) as pool:
        run = partial(drain, options.binary, prepared)
        results = [pool.submit(run, options.port + 20 * number, case) for number, case in enumerate(CASES)]
        for result in results:
            # Releases the other cases if this one fails before the barrier.
            result.add_done_callback(lambda _: prepared.abort())
    errors = [error for result in results if (error := result.exception())]
    if errors:
        raise min(errors, key=lambda error: isinstance(error, threading.BrokenBarrierError))
    return [result.result() for result in results]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("--port", type=int, default=28800, help="the first of 80 loopback ports")
    parser.add_argument("--rounds", type=int, default=3, help="the number of rounds")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    rounds = [run_round(options) for _ in range(options.rounds)]
    for case, drains in zip(CASES, zip(*rounds, strict=True), strict=True):
        median = sorted(drains, key=lambda it: it.seconds / it.needed_seconds)[len(drains) // 2]
        name = f"Draining hints at {case} vs. what their bytes need, s"
        report_ratio("hints", name, median.seconds, median.needed_seconds, "<= 1.5")
        traffic = statistics.median(it.traffic_ratio for it in drains)
        report("hints", f"Bytes on the link per byte of hints at {case}", f"{traffic:.2f}")


if __name__ == "__main__":
    main()
