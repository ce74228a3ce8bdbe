"""Writes one data set to an empty server, and prints its settled CPU seconds per million values as JSON.

All data sets have the same tags and ten fields per line, so that they differ only in their values.
"""

import argparse
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from harness import START_SECONDS, cpu_seconds
from settle import SHORT_QUIET_SECONDS, settle
from system_harness.client import Client

HOSTS, LINES_PER_REQUEST, INTERVAL_SECONDS = 100, 10_000, 10
TAGS = (
    "region=eu-central-1,datacenter=eu-central-1a,rack=6,os=Ubuntu16.10,arch=x86,team=SF,service=6,"
    "service_version=0,service_environment=test"
)
RANDOM = random.Random(1)


def walk() -> Iterator[float]:
    """Yields a random walk that is reflected at 0 and 100."""
    value = RANDOM.uniform(0, 100)
    while True:
        value += RANDOM.gauss(0, 1)
        value = min(abs(value), 200 - value)
        yield value


def small_integers() -> Iterator[str]:
    return (f"{int(value)}i" for value in walk())


def percentages() -> Iterator[str]:
    return map(repr, walk())


def load_averages() -> Iterator[str]:
    return (f"{value / 10:.2f}" for value in walk())


def memory_sizes() -> Iterator[str]:
    return (f"{int(value * 40_000) * 4096}i" for value in walk())


def counters() -> Iterator[str]:
    return (f"{int(total * 10_000)}i" for total in itertools.accumulate(walk()))


def uptimes() -> Iterator[str]:
    minutes = (seconds // 60 for seconds in itertools.count(RANDOM.randrange(10**7), INTERVAL_SECONDS))
    return (f'"{it // 1440} days, {it // 60 % 24:2}:{it % 60:02}"' for it in minutes)


def flags() -> Iterator[str]:
    return ("true" if value > 10 else "false" for value in walk())


DATA_SETS: dict[str, list[Callable[[], Iterator[str]]]] = {
    "integers": [small_integers] * 10,
    "floats": [percentages] * 10,
    "telegraf": [
        *(percentages, percentages, percentages, load_averages),
        *(small_integers, memory_sizes, counters, counters, uptimes, flags),
    ],
}


def lines(data: str, steps: int) -> Iterator[str]:
    template = ",".join(f"usage_kind_{index}=%s" for index in range(len(DATA_SETS[data])))
    hosts = [zip(*(field() for field in DATA_SETS[data]), strict=True) for _ in range(HOSTS)]
    for step in range(steps):
        timestamp = (START_SECONDS + step * INTERVAL_SECONDS) * 10**9
        for host, values in enumerate(hosts):
            yield f"system,hostname=host_{host},{TAGS} {template % next(values)} {timestamp}\n"


def post(connection: Client, path: str, body: bytes = b"") -> bytes:
    """Sends a request, and retries while the server responds with 503."""
    while True:
        status, text = connection.exchange("POST", path, body)
        if status in (200, 204):
            return text
        if status != 503:
            sys.exit(f"{path} failed with status {status}: {text!r}")
        time.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", choices=DATA_SETS)
    parser.add_argument("--address", required=True, help="host and port of the server's HTTP API")
    parser.add_argument("--pid", type=int, required=True, help="the server's process")
    parser.add_argument("--values", type=int, required=True)
    parser.add_argument("--data-dir", type=Path, required=True, help="holds all of the server's files")
    parser.add_argument("--lines", type=Path, required=True, help="a file that caches the generated data")
    options = parser.parse_args()
    values_per_step = HOSTS * len(DATA_SETS[options.data])
    steps = max(options.values // values_per_step, 1)
    if not options.lines.exists():
        options.lines.write_text("".join(lines(options.data, steps)), "utf-8")
    with options.lines.open("rb") as source:
        # Keeps the file's writeback out of the measurement.
        os.fsync(source)
        bodies = list(iter(lambda: b"".join(itertools.islice(source, LINES_PER_REQUEST)), b""))
    connection = Client(options.address, keep_alive=True)
    post(connection, "/query?q=CREATE+DATABASE+benchmark")
    before = cpu_seconds(options.pid)
    for body in bodies:
        post(connection, "/write?db=benchmark", body)
    # The next request reconnects, because the server may close an idle connection.
    connection.disconnect()
    settle([options.pid], options.data_dir, SHORT_QUIET_SECONDS)
    seconds = cpu_seconds(options.pid) - before
    counts = json.loads(post(connection, "/query?db=benchmark&q=SELECT+count(*)+FROM+system"))
    stored = sum(counts["results"][0]["series"][0]["values"][0][1:])
    if stored != steps * values_per_step:
        sys.exit(f"{steps * values_per_step} values were acknowledged, but the server has {stored}")
    print(json.dumps({"data": options.data, "settled": seconds * 1e6 / stored}))


if __name__ == "__main__":
    main()
