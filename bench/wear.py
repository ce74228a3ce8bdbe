#!/usr/bin/env python3
"""Measures the bytes that Tidemark and influxd write to disk for slow senders.

Every case (series per request, seconds between requests) gets a fresh server of each kind, and all of them run at
the same time. The figure is the growth of `write_bytes` in /proc/PID/io over whole intervals, scaled to a day.
Tidemark is measured in its second shard group, whose width follows the load of the first.
Prints the results in the format of bench/measure.
"""

import argparse
import json
import os
import random
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness import GROUP_SECONDS, MeasuredServer, report_ratio
from system_harness.client import NoResponse, query_path
from system_harness.waiting import NotYet, retry

SERIES = (1, 200)
INTERVALS_S = (1, 10, 20, 300)
RATIO_MAX = 3
DAY_S = 86_400
START_TIMEOUT_S = 120
# The first request creates the shards, the index and the WAL. That is not a daily cost, so it is left out.
WARM_UP_S = 15


class Server(MeasuredServer):
    def post(self, path: str, body: str) -> bytes:
        """Sends a request and returns the response body. Raises OSError or NoResponse unless it succeeds."""
        status, data = self.request(path, body.encode())
        if status >= 300:
            raise OSError(f"{path} failed with status {status}: {data[:500]!r}")
        return data

    def query(self, statement: str) -> bytes:
        """Runs a statement and returns the JSON response."""
        return self.post(query_path(statement, db="wear"), "")


@contextmanager
def running(binary: str, directory: Path, port: int, cores: int) -> Iterator[Server]:
    """Starts a server in `directory`, creates the database, and stops the server afterwards."""
    server = Server(directory, port, port + 1)
    server.environment = {"TIDEMARK_ENGINE_CORES": str(cores)}
    # A log file would count as disk writes.
    server.log_path = Path(os.devnull)

    def create_database() -> None:
        try:
            server.query("CREATE DATABASE wear")
        except (OSError, NoResponse) as error:
            if not server.is_running():
                sys.exit(f"{binary} did not start on port {port}: {error}")
            raise NotYet(f"{binary} did not start on port {port}: {error}") from None

    server.spawn(binary)
    try:
        retry(create_database, START_TIMEOUT_S, 0.1)
        yield server
    finally:
        server.stop()


def write_first_group(binary: str, directory: Path, port: int, cores: int, series: int) -> None:
    """Writes the preceding shard group. The shutdown saves it to files, so that this is not counted later."""
    with running(binary, directory, port, cores) as server:
        seconds = int(time.time()) - GROUP_SECONDS
        lines = (f"earlier,sensor=s{number} temperature=20 {seconds}\n" for number in range(series))
        server.post("/write?db=wear&precision=s", "".join(lines))


def bytes_per_day(server: Server, series: int, interval_s: int, duration_s: int) -> float:
    """Sends a point of each series at every interval, checks that all are stored, and returns the disk writes."""
    values = random.Random(series)

    def send() -> None:
        lines = (f"room,sensor=s{number} temperature={values.uniform(15, 25):.2f}\n" for number in range(series))
        server.post("/write?db=wear", "".join(lines))

    send()
    time.sleep(WARM_UP_S)
    requests = duration_s // interval_s
    before, start = server.written_bytes(), time.monotonic()
    for number in range(1, requests + 1):
        send()
        time.sleep(max(0.0, start + number * interval_s - time.monotonic()))
    written = server.written_bytes() - before

    stored = json.loads(server.query("SELECT count(temperature) FROM room"))["results"][0]["series"][0]["values"][0][1]
    if stored != (requests + 1) * series:
        sys.exit(f"the server on port {server.port} has {stored} of {(requests + 1) * series} points")
    if written == 0:
        sys.exit("no disk writes were counted: the directory must be on a disk, not in memory (set TMPDIR)")
    return written * DAY_S / (requests * interval_s)


def main() -> None:
    """Runs all cases and prints their results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidemarkd", help="the server binary")
    parser.add_argument("directory", type=Path, help="where the servers keep their data")
    parser.add_argument("--seconds", type=int, default=900, help="duration of the measurement")
    parser.add_argument("--cores", type=int, default=2, help="Tidemark's engine cores")
    parser.add_argument("--port", type=int, default=28200, help="the first of 32 ports on 127.0.0.1")
    options = parser.parse_args()

    cases = [(series, interval_s) for series in SERIES for interval_s in INTERVALS_S if interval_s <= options.seconds]
    runs = [(binary, *case) for case in cases for binary in (options.tidemarkd, "influxd")]
    # The servers stop first, so that after an error the senders end too.
    with ThreadPoolExecutor(len(runs)) as senders, ExitStack() as stack:
        ports = range(options.port, options.port + 2 * len(runs), 2)
        for (series, _), port in zip(cases, ports[::2], strict=True):
            write_first_group(options.tidemarkd, options.directory.resolve() / str(port), port, options.cores, series)
        servers = [
            stack.enter_context(running(binary, options.directory.resolve() / str(port), port, options.cores))
            for (binary, _, _), port in zip(runs, ports, strict=True)
        ]
        futures = [
            senders.submit(bytes_per_day, server, series, interval_s, options.seconds)
            for server, (_, series, interval_s) in zip(servers, runs, strict=True)
        ]
        results = [future.result() for future in futures]

    for (series, interval_s), ours, theirs in zip(cases, results[::2], results[1::2], strict=True):
        name = f"{series} series every {interval_s} s versus influxd, MB per day"
        report_ratio("wear", name, ours / 1e6, theirs / 1e6, f"at most {RATIO_MAX}")


if __name__ == "__main__":
    main()
