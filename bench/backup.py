#!/usr/bin/env python3
"""Measures the speed and memory of backup and restore on one node, and the effect of a backup on writes.

Prints one line per result in the format of bench/measure, and progress to standard error.
"""

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from harness import (
    START_SECONDS,
    Node,
    fill_strings,
    log,
    read_strings,
    report_ratio,
    started,
    wait_until_idle,
    wait_until_settled,
)

ROUNDS = 3
# One-hour shard groups. The memory of a backup is first measured with a quarter of them.
GROUPS = 16
# The steady load: 50,000 values per second, in shard groups of their own.
LOAD_LINES = 1000
LOAD_INTERVAL = 0.02
LOAD_START_SECONDS = START_SECONDS + (GROUPS + ROUNDS) * 3600
# Requests per round, with and without a backup. Three of them are slower than the p99.
LOAD_REQUESTS = 300
# A file system that is mounted with `discard` stalls writes for a moment after large files are deleted.
DISCARD_SECONDS = 3

compare = partial(report_ratio, "backup")


class Cost(NamedTuple):
    seconds: float
    peak_mib: float


def median(costs: list[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def run(directory: Path, *command: str | Path) -> Cost:
    """Uses GNU time, because the peak memory of a direct child would include that of this process."""
    usage = directory / "usage"
    os.sync()
    begun = time.monotonic()
    subprocess.run(
        ["time", "--format=%M", f"--output={usage}", *command],
        env=os.environ | {"TMPDIR": str(directory)},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    return Cost(time.monotonic() - begun, int(usage.read_text()) / 1024)


def remove_and_settle(directory: Path) -> None:
    shutil.rmtree(directory)
    os.sync()
    time.sleep(DISCARD_SECONDS)


def evict_from_page_cache(directory: Path) -> None:
    os.sync()
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def server(binary: Path, directory: Path, port: int) -> Iterator[Node]:
    """Runs an empty node with the default number of cores, and deletes its files afterwards."""
    node = Node(binary, directory, port, "", cores=0)
    try:
        with started([node]):
            yield node
    finally:
        shutil.rmtree(directory)


class Benchmark:
    def __init__(self, node: Node, options: argparse.Namespace) -> None:
        self.node = node
        self.directory: Path = options.directory
        self.megabytes: int = options.megabytes
        self.settle: float = options.settle
        self.repository = self.directory / "repository"
        self.backup = [str(node.binary), "backup", "-host", node.address, str(self.repository)]
        # The number of values written, and the sum of their CRCs.
        self.written = (0, 0)
        self.load_requests = 0

    def fill(self, megabytes: int, hours: range) -> int:
        """Returns the MB of all TSM files, once background work has ended."""
        count, checksum = fill_strings(self.node, megabytes, hours)
        self.written = (self.written[0] + count, self.written[1] + checksum)
        wait_until_settled([self.node])
        wait_until_idle([self.node], self.settle)
        return round(self.node.metric("tsm_bytes") / 1e6)

    def remove_repository(self) -> None:
        if self.repository.exists():
            remove_and_settle(self.repository)

    def full_backup(self) -> Cost:
        self.remove_repository()
        evict_from_page_cache(self.node.root / "data")
        return run(self.directory, *self.backup)

    def copy(self, script: str) -> Cost:
        copy = self.directory / "copy"
        cost = run(self.directory, "sh", "-c", script, "sh", self.node.root / "data", copy)
        remove_and_settle(copy)
        return cost

    def measure_full(self) -> Cost:
        quarter = self.megabytes // 4
        small_size = self.fill(quarter, range(GROUPS // 4))
        small = median([self.full_backup() for _ in range(ROUNDS)])
        size = self.fill(self.megabytes - quarter, range(GROUPS // 4, GROUPS))
        backups, durable_copies, plain_copies = [], [], []
        for _ in range(ROUNDS):
            evict_from_page_cache(self.node.root / "data")
            durable_copies.append(self.copy('cp -r "$1" "$2" && sync -f "$2"'))
            # The first copy has left the files in the page cache.
            plain_copies.append(self.copy('cp -r "$1" "$2"'))
            backups.append(self.full_backup())
            seconds = (costs[-1].seconds for costs in (backups, plain_copies, durable_copies))
            log("backup {:.2f} s, cp {:.2f} s, cold cp and sync {:.2f} s".format(*seconds))
        full = median(backups)
        compare(f"Full backup of {size} MB versus warm `cp -r`, s", full.seconds, median(plain_copies).seconds)
        name = "Full backup versus cold `cp -r` and `sync -f`, s"
        compare(name, full.seconds, median(durable_copies).seconds, "at most 1.5")
        compare(f"Backup of {size} MB versus {small_size} MB, peak MiB", full.peak_mib, small.peak_mib)
        return full

    def measure_incremental(self, full: Cost) -> None:
        changed, unchanged = [], []
        for hour in range(GROUPS, GROUPS + ROUNDS):
            self.fill(max(1, self.megabytes // 100), range(hour, hour + 1))
            changed.append(run(self.directory, *self.backup))
            unchanged.append(run(self.directory, *self.backup))
        compare("Backup of 1% new data versus a full one, s", median(changed).seconds, full.seconds)
        compare("Backup without changes versus a full one, s", median(unchanged).seconds, full.seconds)

    def measure_restore(self, full: Cost) -> None:
        restores = []
        for _ in range(ROUNDS):
            with server(self.node.binary, self.directory / "target", self.node.port + 10) as target:
                evict_from_page_cache(self.repository)
                command = (target.binary, "restore", "-host", target.address, self.repository)
                restores.append(run(self.directory, *command))
                if (found := read_strings(target, self.megabytes)) != self.written:
                    sys.exit(f"restored (values, checksum) {found}, but {self.written} were written")
        compare("Restore versus a full backup, s", median(restores).seconds, full.seconds)
        compare("Restore versus a full backup, peak MiB", median(restores).peak_mib, full.peak_mib)

    def measure_writes(self) -> None:
        # The first requests create the shard group and the series.
        self.write_for(LOAD_REQUESTS // 10)
        busy, quiet = [], []
        for _ in range(ROUNDS):
            self.remove_repository()
            quiet.append(p99_ms(self.write_for(LOAD_REQUESTS)))
            busy.append(p99_ms(self.write_during_backups()))
            log(f"write p99 {busy[-1]:.2f} ms during backups, {quiet[-1]:.2f} ms without")
        name = "Write p99 during full backups versus none, ms"
        compare(name, statistics.median(busy), statistics.median(quiet), "at most 1.5")

    def write_for(self, requests: int) -> list[float]:
        last = self.load_requests + requests
        return self.write_while(lambda: self.load_requests < last)

    def write_during_backups(self) -> list[float]:
        """Makes full backups, each in a new directory, until enough requests have overlapped one."""
        latencies: list[float] = []
        self.repository.mkdir()
        while len(latencies) < LOAD_REQUESTS:
            command = [*self.backup[:-1], tempfile.mkdtemp(dir=self.repository)]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL) as backup:
                latencies += self.write_while(partial(is_running, backup))
            if backup.returncode != 0:
                sys.exit(f"a backup failed with status {backup.returncode}")
        return latencies

    def write_while(self, condition: Callable[[], bool]) -> list[float]:
        """Returns each request's seconds. They include any time that it was held up by the previous one."""
        latencies, due, delay = [], time.monotonic(), 0.0
        while condition():
            timestamp = LOAD_START_SECONDS + self.load_requests
            lines = [
                f"load,s={series} value={series + timestamp % 97} {timestamp}" for series in range(LOAD_LINES)
            ]
            self.load_requests += 1
            begun = time.monotonic()
            self.node.write(lines)
            ended = time.monotonic()
            latencies.append(delay + ended - begun)
            due += LOAD_INTERVAL
            delay = max(0, ended - due)
            time.sleep(max(0, due - ended))
        return latencies


def is_running(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is None


def p99_ms(seconds: list[float]) -> float:
    return statistics.quantiles(seconds, n=100)[-1] * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the path of tidemarkd")
    parser.add_argument("directory", type=Path, help="a new directory for the nodes, copies and backups")
    parser.add_argument("--port", type=int, required=True, help="the first of 20 loopback ports")
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the data")
    parser.add_argument("--settle", type=float, default=6, help="seconds without disk writes after loading")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    options.directory.mkdir(parents=True)
    with server(options.binary, options.directory / "source", options.port) as node:
        node.query("CREATE DATABASE benchmark WITH SHARD DURATION 1h")
        benchmark = Benchmark(node, options)
        full = benchmark.measure_full()
        benchmark.measure_incremental(full)
        benchmark.measure_restore(full)
        benchmark.measure_writes()
    shutil.rmtree(options.directory)


if __name__ == "__main__":
    main()
