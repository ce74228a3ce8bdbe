"""Runs a load of `tidemark-bench`, waits until background work has ended, and prints the results as JSON.

All arguments after the program are flags of its command, and must include `--json`.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
import urllib.parse
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any

from harness import START_SECONDS, cpu_seconds, log, wait_until, written_bytes
from system_harness.client import Client

# Tidemark and VictoriaMetrics defer snapshots and compactions by up to 10 s.
QUIET_SECONDS = 11
# For a server whose `*-write-cold-duration` settings are at most 3 s.
SHORT_QUIET_SECONDS = 4
# VictoriaMetrics merges its index once more, 30 s after the previous merge.
VICTORIA_SECONDS_MIN = 35
IDLE_CPU_SHARE = 0.1
# The timers of many shards can use more CPU than that, so files that keep their size for this long suffice.
UNCHANGED_SECONDS_MAX = 30
# The measurement and a field of each kind of workload, if they are not those of TSBS.
COUNTED = {"cardinality": ("state", "value"), "home": ("switch.entity_0", "value")}


def disk_bytes(directory: Path) -> int:
    """Sums the smaller of each file's length and allocated size."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = Path(parent, name).stat()
                total += min(status.st_size, status.st_blocks * 512)
    return total


def settle(pids: list[int], directory: Path, quiet_seconds: int) -> None:
    """Waits until the files have kept their size, and the servers have been idle, for `quiet_seconds`."""
    sizes: list[int] = []
    cpu: deque[float] = deque(maxlen=quiet_seconds + 1)

    def is_idle() -> bool:
        sizes.append(disk_bytes(directory))
        cpu.append(sum(map(cpu_seconds, pids)))
        is_quiet = cpu[-1] - cpu[0] < IDLE_CPU_SHARE * quiet_seconds
        samples = 1 + (quiet_seconds if is_quiet else UNCHANGED_SECONDS_MAX)
        return sizes[-samples:].count(sizes[-1]) == samples

    wait_until("background work has ended", is_idle)


def count_points(load: argparse.Namespace) -> int:
    """Counts one field's values in the time range of the load."""

    def get(path: str, **parameters: object) -> Any:
        target = f"{path}?{urllib.parse.urlencode(parameters)}"
        return json.loads(Client(load.address, timeout=300).exchange("GET", target)[1])

    measurement, field = COUNTED.get(load.kind, ("cpu", "usage_user"))
    if load.dialect == "victoria":
        # A range excludes its start.
        span = load.steps * load.interval
        query = f"sum(count_over_time({measurement}_{field}[{span + 1}s]))"
        response = get("/api/v1/query", nocache=1, query=query, time=load.start + span)
        return int(float(response["data"]["result"][0]["value"][1]))
    query = f'SELECT count({field}) FROM "{measurement}" WHERE time >= {load.start}s'
    return int(get("/query", db=load.database, q=query)["results"][0]["series"][0]["values"][0][1])


def verify_ingest(load: argparse.Namespace) -> None:
    expected = load.steps * (1 if load.kind == "home" else load.hosts)
    if (stored := count_points(load)) != expected:
        sys.exit(f"{expected} points were acknowledged, but the server has {stored}")


def parse_load(command: str, flags: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for name, kind in (("address", str), ("data-dir", Path), ("hosts", int), ("steps", int)):
        parser.add_argument(f"--{name}", type=kind, required=command == "ingest" or kind is not int)
    defaults = {"kind": "", "dialect": "", "database": "benchmark", "interval": 10, "start": START_SECONDS}
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=type(default), default=default)
    return parser.parse_known_args(flags)[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--pid", type=int, action="append", required=True, help="each node's process")
    parser.add_argument("--short", action="store_true", help="the server defers work by at most 3 s")
    parser.add_argument("--command", choices=("ingest", "traffic"), default="ingest")
    parser.add_argument("bench", help="the path of tidemark-bench")
    parser.add_argument("flags", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    load = parse_load(options.command, options.flags)
    command = [options.bench, options.command, *options.flags]
    before, written_before = sum(map(cpu_seconds, options.pid)), sum(map(written_bytes, options.pid))
    output = subprocess.check_output([*command, "--settle=0", "--no-verify"])
    result, loaded = json.loads(output.splitlines()[-1]), time.monotonic()
    if load.dialect == "victoria":
        time.sleep(VICTORIA_SECONDS_MIN - QUIET_SECONDS)
    settle(options.pid, load.data_dir, SHORT_QUIET_SECONDS if options.short else QUIET_SECONDS)
    log(f"loaded in {result['seconds']:.0f} s, and settled in {time.monotonic() - loaded:.0f} s")
    seconds, size = sum(map(cpu_seconds, options.pid)) - before, disk_bytes(load.data_dir)
    written = sum(map(written_bytes, options.pid)) - written_before
    status = Path(f"/proc/{options.pid[0]}/status").read_text("utf-8")
    reserve = sum(path.stat().st_size for path in load.data_dir.glob("*/tidemark-reserve"))
    wal_reserve = sum(path.stat().st_size for path in load.data_dir.glob("wal/tidemark-reserve"))
    result |= {
        "cpu_s_per_million_values_settled": seconds * 1e6 / result["values"],
        "rss_peak_mib": int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024,
        "disk_mb": size / 1e6,
        "disk_bytes_per_value": (size - reserve) / result["values"],
        "wal_bytes_per_value": (disk_bytes(load.data_dir / "wal") - wal_reserve) / result["values"],
        "written_bytes_per_value": written / result["values"],
    }
    if options.command == "ingest":
        verify_ingest(load)
    elif subprocess.call([*command, "--verify-only"]) != 0:
        sys.exit("failed to verify the load")
    elif written == 0:
        sys.exit(f"the kernel counted no disk writes to {load.data_dir}; set TMPDIR to a directory on a disk")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
