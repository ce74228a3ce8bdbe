"""With default settings in a small cgroup, a year is written, and queried before and after a kill."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random

from system_harness.cgroup import memory_limit
from system_harness.waiting import retry

from .clock import DAY
from .node import MIB, Node, Violation

LIMIT_BYTES = 256 * MIB
BUDGET_BYTES = LIMIT_BYTES // 2
RESIDENT_PER_BUDGET = 1.25
DAYS, METRICS, CLIENTS = 365, 2000, 200
BURSTS, WRITERS = 200, 24
# Seconds for all clients together, which take minutes on a debug build.
PATIENCE = 600
FIRST_DAY = int(time.time()) // DAY - DAYS


def name(metric: int) -> str:
    return f"exporter_subsystem_component_metric_{metric}_seconds_total"


def write_year(node: Node) -> None:
    node.query("CREATE DATABASE db WITH SHARD DURATION 1d")
    for day in range(FIRST_DAY, FIRST_DAY + DAYS):
        body = "\n".join(f"{name(n)},instance=a value={day + n} {day * DAY}" for n in range(METRICS))
        retry(partial(node.request, "/write?db=db&precision=s", body))


def run_client(node: Node, client: int) -> None:
    """Queries the whole year of one metric. Tries again after a 503."""
    metric = client * METRICS // CLIENTS
    values = [FIRST_DAY + day + metric for day in range(DAYS)]
    source = f"AS v FROM {name(metric)}"
    year = f"time >= {FIRST_DAY}d AND time < {FIRST_DAY + DAYS}d"
    statement, expected = [
        (f"SELECT last(value) {source}", values[-1:]),
        (f"SELECT value {source}", values),
        (f"SELECT mean(value) {source} WHERE {year} GROUP BY time(1d), *", values),
        (f"SELECT max(value) {source} WHERE {year} GROUP BY time(1h) fill(previous)", sorted(values * 24)),
    ][client % 4]
    if (actual := [row["v"] for row in retry(partial(node.query, statement), PATIENCE)]) != expected:
        raise Violation(f"{statement}: wrong result of {len(actual)} rows, starting with {actual[:5]}")


def query_year(node: Node) -> None:
    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(partial(run_client, node), range(CLIENTS)))
    if (count := len(node.query("SHOW MEASUREMENTS"))) != METRICS:
        raise Violation(f"SHOW MEASUREMENTS returned {count} names")


def write_bursts(node: Node) -> None:
    """Sends bodies of many sizes, so that the allocator cannot reuse all the memory that is freed."""

    def write(burst: int) -> None:
        random = Random(burst)
        size, length = int(2 ** random.uniform(16, 22.5)), int(2 ** random.uniform(10, 15))
        texts = [random.randbytes(length // 2).hex() for _ in range(size // length)]
        body = "\n".join(
            f'log{burst % 20},id={n % 50} v="{it}" {burst << 20 | n}' for n, it in enumerate(texts)
        )
        retry(partial(node.request, "/write?db=db", body))

    with ThreadPoolExecutor(WRITERS) as writers:
        list(writers.map(write, range(BURSTS)))


def restart(node: Node) -> None:
    node.kill()
    node.start()
    retry(partial(node.request, "/ready"))


def run(binary: Path, root: Path, port: int) -> None:
    with memory_limit(LIMIT_BYTES) as wrapper:
        node = Node([*wrapper, str(binary)], root / "node", port)
        node.write_config("", "")
        try:
            restart(node)
            idle = node.peak_resident_bytes()
            allowed = idle + RESIDENT_PER_BUDGET * BUDGET_BYTES
            print(f"idle: {idle / MIB:.0f} MiB resident; {allowed / MIB:.0f} MiB are allowed")
            for step in (write_year, query_year, restart, query_year, write_bursts):
                begun = time.monotonic()
                step(node)
                peak, heap = node.peak_resident_bytes(), node.metrics().get("heap_peak_bytes")
                figures = f"{time.monotonic() - begun:.0f} s, peak {peak / MIB:.0f} MiB resident"
                print(
                    f"{step.__name__}: {figures}" + (f", {heap / MIB:.0f} MiB heap" if heap else ""),
                    flush=True,
                )
                if peak > allowed:
                    raise Violation("resident memory exceeded the allowed size")
            node.stop()
        finally:
            node.kill()
