#!/usr/bin/env python3
"""Measures what tokens and series limits cost, and whether a limit protects other databases.

  tokens     CPU per one-line write, each with the next of many tokens, versus a server without authentication
  limit      CPU of a bulk load until it has settled, with a limit that it does not reach, versus none
  explosion  Writes to one database while another gets an id in a tag, with a memory budget of 512 MiB

A ratio is the median of three rounds. Its two servers run side by side and take turns, so that a drift in the
machine's speed affects both. Failed writes are summed over the rounds, and are never retried.

Prints one line per result in the format of bench/measure, and progress to standard error.
"""

import argparse
import itertools
import json
import math
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import (
    Node,
    log,
    report,
    report_ratio,
    started,
    wait_until_idle,
    wait_until_settled,
)
from system_harness.client import Client, NoResponse, named_rows, query_path

ROUNDS = 3
CONNECTIONS = 16
STATEMENTS_PER_REQUEST = 50
# One-line writes per connection, before the other server has its turn.
WRITES_PER_TURN = 125
HOSTS_PER_REQUEST = 5000
# Longer than the harness lets a shard be idle before its last compaction.
SETTLE_SECONDS = 6
EXPLOSION_LIMIT = 100_000
EXPLOSION_SENDERS = 4
# Senders go on for this long after the first refusal, and give up if there is none.
REFUSED_SECONDS, EXPLOSION_SECONDS_MAX = 20, 120
QUIET_INTERVAL_SECONDS = 0.02
QUIET_BASELINE_SECONDS = 5
ADMIN = {"Authorization": "Token admin:benchmark"}

Headers = dict[str, str]


@contextmanager
def servers(options: argparse.Namespace, *environments: dict[str, str]) -> Iterator[list[Node]]:
    """Runs a standalone server for each environment."""
    with tempfile.TemporaryDirectory() as directory:
        nodes = []
        for number, environment in enumerate(environments):
            node = Node(options.binary, Path(directory, str(number)), options.port + 10 * number, "", 2)
            node.environment = environment
            nodes.append(node)
        with ExitStack() as stack:
            for node in nodes:
                stack.enter_context(started([node]))
            yield nodes


def cpu_seconds(node: Node) -> float:
    """Reads the clock of clock_getcpuclockid(3), because /proc counts in steps of 10 ms."""
    return time.clock_gettime(~node.pid << 3 | 2)


def report_median(part: str, name: str, rounds: list[tuple[float, float]], goal: str = "") -> None:
    """Reports the round of a value and its baseline that has the median ratio."""
    log(f"{name}: ratios of " + ", ".join(f"{value / baseline:.3f}" for value, baseline in rounds))
    value, baseline = sorted(rounds, key=lambda pair: pair[0] / pair[1])[len(rounds) // 2]
    report_ratio(part, name, value, baseline, goal)


def execute(node: Node, statements: list[str], headers: Headers) -> list[str]:
    """Runs statements in order, and returns the secrets of the tokens that they create."""
    secrets: list[str] = []
    for first in range(0, len(statements), STATEMENTS_PER_REQUEST):
        path = query_path(";".join(statements[first : first + STATEMENTS_PER_REQUEST]))
        status, body = Client(node.address).exchange("POST", path, b"", headers)
        if status != 200 or any("error" in result for result in json.loads(body)["results"]):
            sys.exit(f"a statement failed with status {status}: {body[:500]!r}")
        secrets += [row["token"] for result in json.loads(body)["results"] for row in named_rows(result)]
    return secrets


def store(client: Client, lines: bytes, headers: Headers) -> None:
    status, body = client.exchange("POST", "/write?db=benchmark&precision=s", lines, headers)
    if status != 204:
        sys.exit(f"a write failed with status {status}: {body[:500]!r}")


def create_tokens(node: Node, count: int, users: int) -> list[Headers]:
    log(f"creating {count} tokens of {users} users")
    execute(node, ["CREATE USER admin WITH PASSWORD 'benchmark' WITH ALL PRIVILEGES"], {})
    execute(node, ["CREATE DATABASE benchmark"], ADMIN)

    def create(user: int) -> list[str]:
        statements = [f"CREATE USER u{user} WITH PASSWORD 'unused'", f"GRANT APPEND ON benchmark TO u{user}"]
        tokens = [f"CREATE TOKEN t{number} FOR u{user}" for number in range(user, count, users)]
        return execute(node, statements + tokens, ADMIN)

    with ThreadPoolExecutor(4) as pool:
        return [
            {"Authorization": f"Token {it}"} for secrets in pool.map(create, range(users)) for it in secrets
        ]


def measure_tokens(options: argparse.Namespace) -> None:
    writes_per_turn = CONNECTIONS * WRITES_PER_TURN
    # Every round uses each token at least twice.
    turns = max(2 * options.tokens // writes_per_turn + 1, 5)
    start = int(time.time()) - 3600
    with (
        servers(options, {"TIDEMARK_HTTP_AUTH_ENABLED": "true"}, {}) as nodes,
        ThreadPoolExecutor(CONNECTIONS) as pool,
    ):
        credentials: list[list[Headers]] = [create_tokens(nodes[0], options.tokens, options.users), [{}]]
        nodes[1].query("CREATE DATABASE benchmark")
        clients = [[Client(node.address, keep_alive=True) for _ in range(CONNECTIONS)] for node in nodes]

        def send(side: int, turn: int, connection: int) -> None:
            first = turn * writes_per_turn + connection * WRITES_PER_TURN
            for number in range(first, first + WRITES_PER_TURN):
                second, device = divmod(number, options.tokens)
                line = f"m,device={device} value={number % 100} {start + second}"
                headers = credentials[side][device % len(credentials[side])]
                store(clients[side][connection], line.encode(), headers)

        def microseconds_per_write(number: int) -> tuple[float, float]:
            before = [cpu_seconds(node) for node in nodes]
            for turn, side in itertools.product(range(number * turns, (number + 1) * turns), (0, 1)):
                list(pool.map(partial(send, side, turn), range(CONNECTIONS)))
            scale = 1e6 / (turns * writes_per_turn)
            return (cpu_seconds(nodes[0]) - before[0]) * scale, (cpu_seconds(nodes[1]) - before[1]) * scale

        # The first round creates the shards and the series.
        rounds = [microseconds_per_write(number) for number in range(ROUNDS + 1)][1:]
    name = f"CPU per one-line write with {options.tokens} tokens vs. no authentication, µs"
    report_median("tokens", name, rounds, "<= 1.1")


def bulk_bodies(hosts: int, seed: int) -> list[bytes]:
    """Returns a point of ten fields for each host, with `@` in place of the time."""
    generator = random.Random(seed)
    lines = [
        f"cpu,host=host_{host},region=region_{host % 20} "
        + ",".join(f"f{field}={generator.randrange(100)}i" for field in range(10))
        + " @"
        for host in range(hosts)
    ]
    return [
        "\n".join(lines[at : at + HOSTS_PER_REQUEST]).encode() for at in range(0, hosts, HOSTS_PER_REQUEST)
    ]


def measure_limit(options: argparse.Namespace) -> None:
    variants = [bulk_bodies(options.hosts, seed) for seed in range(7)]

    def load() -> tuple[float, float]:
        with servers(options, {}, {}) as nodes:
            for node in nodes:
                node.query("CREATE DATABASE benchmark")
            nodes[0].query(f"ALTER DATABASE benchmark SERIES LIMIT {2 * options.hosts}")
            clients = [Client(node.address, keep_alive=True) for node in nodes]
            before = [cpu_seconds(node) for node in nodes]
            # Only recent series count against a limit.
            start = int(time.time()) - options.steps
            for step in range(options.steps):
                for template in variants[step % len(variants)]:
                    body = template.replace(b"@", b"%d" % (start + step))
                    for client in clients[:: 1 if step % 2 else -1]:
                        store(client, body, {})
            wait_until_settled(nodes)
            wait_until_idle(nodes, SETTLE_SECONDS)
            return cpu_seconds(nodes[0]) - before[0], cpu_seconds(nodes[1]) - before[1]

    name = f"Ingest CPU for {options.hosts} series with a limit vs. none, s"
    report_median("limit", name, [load() for _ in range(ROUNDS)], "< 1.03")


@dataclass
class Explosion:
    """The progress of the senders. Times are those of `time.monotonic`."""

    deadline: float
    passed_at: float = math.inf
    refused_at: float = math.inf

    def send(self, node: Node, batches: Iterator[int], accepted: Iterator[int]) -> None:
        lines = (f"http,request=@{n * 2654435761 % 2**32:024x} value=1" for n in range(HOSTS_PER_REQUEST))
        template = "\n".join(lines).encode()
        while time.monotonic() < min(self.deadline, self.refused_at + REFUSED_SECONDS):
            status, body = node.request("/write?db=noisy", template.replace(b"@", b"%08x" % next(batches)))
            if status == 204:
                if next(accepted) * HOSTS_PER_REQUEST > EXPLOSION_LIMIT:
                    self.passed_at = min(self.passed_at, time.monotonic())
            elif status == 400 and b"series limit" in body:
                self.refused_at = min(self.refused_at, time.monotonic())
            elif status != 503:
                sys.exit(f"a write of new series failed with status {status}: {body[:500]!r}")


def write_quietly(node: Node, is_done: Callable[[], bool]) -> tuple[int, float]:
    """Writes a point at regular intervals. Returns the number of failures, and the p99 in milliseconds."""
    client, failures, latencies = Client(node.address, keep_alive=True), 0, []
    while not is_done():
        before = time.monotonic()
        try:
            status, body = client.request("POST", "/write?db=benchmark", "m value=1")
        except NoResponse as error:
            status, body = 0, str(error)
        latencies.append(1000 * (time.monotonic() - before))
        if status != 204:
            failures += 1
            log(f"a write to the quiet database failed with status {status}: {body[:200]}")
        time.sleep(QUIET_INTERVAL_SECONDS)
    return failures, sorted(latencies)[len(latencies) * 99 // 100]


def explode(options: argparse.Namespace) -> tuple[int, float, tuple[float, float]]:
    """Returns the failed quiet writes, the seconds until the stop, and the quiet p99 with its baseline."""
    with (
        servers(options, {"TIDEMARK_ENGINE_MEMORY": "512m"}) as (node,),
        ThreadPoolExecutor(EXPLOSION_SENDERS) as pool,
    ):
        node.query("CREATE DATABASE benchmark")
        node.query("CREATE DATABASE noisy")
        node.query(f"ALTER DATABASE noisy SERIES LIMIT {EXPLOSION_LIMIT}")
        node.write(["m value=1"])
        end = time.monotonic() + QUIET_BASELINE_SECONDS
        _, baseline = write_quietly(node, lambda: time.monotonic() > end)
        explosion = Explosion(time.monotonic() + EXPLOSION_SECONDS_MAX)
        batches, accepted = itertools.count(), itertools.count(1)
        senders = [pool.submit(explosion.send, node, batches, accepted) for _ in range(EXPLOSION_SENDERS)]
        failures, p99 = write_quietly(node, lambda: all(sender.done() for sender in senders))
        for sender in senders:
            sender.result()
    if explosion.refused_at == math.inf:
        sys.exit(f"the limit refused nothing in {EXPLOSION_SECONDS_MAX} s")
    log(f"{(next(accepted) - 1) * HOSTS_PER_REQUEST} series were stored, with a limit of {EXPLOSION_LIMIT}")
    return failures, max(explosion.refused_at - explosion.passed_at, 0), (p99, baseline)


def measure_explosion(options: argparse.Namespace) -> None:
    failures, delays, latencies = zip(*(explode(options) for _ in range(ROUNDS)), strict=True)
    report("explosion", "Failed writes to another database", sum(failures), "0")
    report("explosion", "Seconds from the limit to the stop", f"{statistics.median(delays):.1f}", "<= 30")
    report_median("explosion", "Write p99 of another database vs. before, ms", list(latencies))


PARTS = {"tokens": measure_tokens, "limit": measure_limit, "explosion": measure_explosion}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("--only", choices=list(PARTS), help="measure only this part")
    parser.add_argument("--port", type=int, default=28700, help="the first of 20 loopback ports")
    parser.add_argument("--tokens", type=int, default=10000, help="the number of tokens")
    parser.add_argument("--users", type=int, default=100, help="the number of users who own the tokens")
    parser.add_argument("--hosts", type=int, default=20000, help="the number of series in the bulk load")
    parser.add_argument("--steps", type=int, default=500, help="the number of points in each of them")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    for part in [options.only] if options.only else PARTS:
        PARTS[part](options)


if __name__ == "__main__":
    main()
