#!/usr/bin/env python3
"""Imports the same points as CSV and as line protocol, and reports the times and the shell's peak memory.

Each run has a new server, and the formats alternate. The files are written to TMPDIR, and take up to 100
bytes per value.
"""

import argparse
import math
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

from harness import START_SECONDS, Node, report, report_ratio, started

HOSTS, INTERVAL_SECONDS, ZONE = 100, 30, "Europe/Berlin"
ANNOTATIONS = (
    "#group,false,false,false,false,true,true,true\n"
    "#datatype,string,long,dateTime:RFC3339,double,string,string,string\n"
    ",result,table,_time,_value,_field,_measurement,host\n"
)


@dataclass(frozen=True)
class Shape:
    fields: int
    is_local: bool = False
    is_annotated: bool = False
    is_shuffled: bool = False
    is_piped: bool = False

    def flags(self) -> list[str]:
        plain = [] if self.is_annotated else ["-measurement", "m", "-tags", "host"]
        return ["-format", "csv", *plain, *(["-zone", ZONE] if self.is_local else [])]


SHAPES = {
    "wide": Shape(10),
    "local": Shape(1, is_local=True),
    "annotated": Shape(1, is_annotated=True),
    "shuffled": Shape(10, is_shuffled=True),
    "pipe": Shape(10, is_piped=True),
}


def write_files(shape: Shape, values: int, csv_path: Path, lines_path: Path) -> int:
    """Returns the number of points."""
    generator, steps = random.Random(1), max(1, values // shape.fields // HOSTS)
    names = [f"f{at}" for at in range(shape.fields)]
    rows = [[f"{generator.uniform(0, 100):.2f}" for _ in names] for _ in range(1009)]
    cells = [",".join(row) for row in rows]
    fields = [",".join(f"{name}={value}" for name, value in zip(names, row, strict=True)) for row in rows]
    # A stride that is coprime to the count visits every step once, without a list that would enlarge this
    # process. A child starts with its parent's peak memory.
    strides = (it for it in range(int(steps * 0.618), steps + 2) if math.gcd(it, steps) == 1)
    stride = next(strides) if shape.is_shuffled else 1
    zone, spelling = (ZoneInfo(ZONE), "%d.%m.%Y %T") if shape.is_local else (UTC, "%FT%TZ")
    with csv_path.open("w", encoding="utf-8") as csv, lines_path.open("w", encoding="utf-8") as lines:
        csv.write(ANNOTATIONS if shape.is_annotated else f"time,host,{','.join(names)}\n")
        for step in range(steps):
            # The first day shows the order of day and month.
            seconds = START_SECONDS + 20 * 86_400 + step * stride % steps * INTERVAL_SECONDS
            text = datetime.fromtimestamp(seconds, zone).strftime(spelling)
            for host in range(HOSTS):
                row = (step * HOSTS + host) % len(rows)
                lines.write(f"m,host=h{host} {fields[row]} {seconds}000000000\n")
                if shape.is_annotated:
                    csv.write(f",,{host},{text},{cells[row]},f0,m,h{host}\n")
                else:
                    csv.write(f"{text},h{host},{cells[row]}\n")
    return steps * HOSTS


def measure(
    binaries: Path, port: int, path: Path, flags: list[str], is_piped: bool, points: int
) -> tuple[float, float]:
    """Returns the seconds of one import, and the shell's peak memory in MiB."""
    with tempfile.TemporaryDirectory() as directory:
        node = Node(binaries / "tidemarkd", Path(directory) / "node", port, "")
        with started([node]), path.open("rb") as file:
            node.query("CREATE DATABASE benchmark")
            command = [str(binaries / "tidemark"), "-host", node.address, "-import", "-database", "benchmark"]
            command += ["-path", "-" if is_piped else str(path), *flags]
            start = time.monotonic()
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as shell:
                assert shell.stdin
                if is_piped:
                    shutil.copyfileobj(file, shell.stdin)
                shell.stdin.close()
                _, status, usage = os.wait4(shell.pid, 0)
            seconds = time.monotonic() - start
            if status != 0 or node.query("SELECT count(f0) FROM m")[0]["count"] != points:
                sys.exit(f"{' '.join(command)} did not store {points} points")
            return seconds, usage.ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory with tidemarkd and tidemark")
    parser.add_argument("--values", type=int, nargs="+", default=[10_000_000, 100_000_000])
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--port", type=int, default=18086)
    arguments = parser.parse_args()
    binaries = arguments.binaries.absolute()
    for values in arguments.values:
        for name in arguments.shapes:
            shape = SHAPES[name]
            with tempfile.TemporaryDirectory() as directory:
                csv, lines = Path(directory) / "csv", Path(directory) / "lines"
                points = write_files(shape, values, csv, lines)
                runs = [
                    measure(binaries, arguments.port, path, flags, shape.is_piped, points)
                    for _ in range(arguments.runs)
                    for path, flags in ((csv, shape.flags()), (lines, []))
                ]
            row = f"{name}, {values:,} values"
            medians = [statistics.median(seconds for seconds, _ in runs[at::2]) for at in (0, 1)]
            report_ratio("csv", f"{row}, seconds", medians[0], medians[1], "at most 1.5")
            report("csv", f"{row}, peak MiB", f"{max(peak for _, peak in runs[::2]):.0f}", "under 200")


if __name__ == "__main__":
    main()
