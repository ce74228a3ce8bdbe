#!/usr/bin/env python3
"""Imports the same points as CSV and as line protocol, and reports the times and the shell's peak memory.

Each run has a new server, and the formats alternate. The files are written to TMPDIR, and take up to 100
bytes per value. It needs GNU time.
"""

import argparse
import math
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


def write_file(shape: Shape, steps: int, path: Path, is_csv: bool) -> None:
    """Writes a point for each host and step."""
    generator, names = random.Random(1), [f"f{at}" for at in range(shape.fields)]
    rows = [[f"{generator.uniform(0, 100):.2f}" for _ in names] for _ in range(1009)]

    def line(host: int, row: list[str]) -> str:
        if not is_csv:
            return f"m,host=h{host} {','.join(map('='.join, zip(names, row, strict=True)))} @\n"
        return f",,{host},@,{row[0]},f0,m,h{host}\n" if shape.is_annotated else f"@,h{host},{','.join(row)}\n"

    # The lines of a step, with `@` for its time.
    blocks = [
        "".join(line(host, rows[(step * HOSTS + host) % len(rows)]) for host in range(HOSTS))
        for step in range(len(rows))
    ]
    # A stride that is coprime to the count visits every step once.
    strides = (it for it in range(int(steps * 0.618), steps + 2) if math.gcd(it, steps) == 1)
    stride = next(strides) if shape.is_shuffled else 1
    zone, spelling = (ZoneInfo(ZONE), "%d.%m.%Y %T") if shape.is_local else (UTC, "%FT%TZ")
    with path.open("w", encoding="utf-8") as file:
        if is_csv:
            file.write(ANNOTATIONS if shape.is_annotated else f"time,host,{','.join(names)}\n")
        for step in range(steps):
            # The first day shows the order of day and month.
            seconds = START_SECONDS + 20 * 86_400 + step * stride % steps * INTERVAL_SECONDS
            text = datetime.fromtimestamp(seconds, zone).strftime(spelling) if is_csv else seconds * 10**9
            file.write(blocks[step % len(blocks)].replace("@", str(text)))


def measure(
    binaries: Path, port: int, path: Path, flags: list[str], is_piped: bool, points: int
) -> tuple[float, float]:
    """Returns the seconds of one import, and the shell's peak memory in MiB."""
    with tempfile.TemporaryDirectory() as directory:
        node = Node(binaries / "tidemarkd", Path(directory) / "node", port, "")
        with started([node]), path.open("rb") as file:
            node.query("CREATE DATABASE benchmark")
            # A child of this process would inherit its peak.
            peak = Path(directory) / "peak"
            command = ["/usr/bin/time", "--format=%M", f"--output={peak}"]
            command += [str(binaries / "tidemark"), "-host", node.address, "-import"]
            command += ["-database", "benchmark", "-path", "-" if is_piped else str(path), *flags]
            start = time.monotonic()
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as shell:
                assert shell.stdin
                if is_piped:
                    shutil.copyfileobj(file, shell.stdin)
            seconds = time.monotonic() - start
            if shell.returncode != 0 or node.query("SELECT count(f0) FROM m")[0]["count"] != points:
                sys.exit(f"{' '.join(command)} did not store {points} points")
            return seconds, int(peak.read_text("utf-8")) / 1024


def compare(binaries: Path, port: int, name: str, values: int, runs: int) -> None:
    """With no `runs` to time, imports the CSV file once, for its memory."""
    shape, row = SHAPES[name], f"{name}, {values:,} values"
    steps = max(1, values // shape.fields // HOSTS)
    with tempfile.TemporaryDirectory() as directory:
        csv, lines = Path(directory) / "csv", Path(directory) / "lines"

        def run(path: Path) -> tuple[float, float]:
            flags = shape.flags() if path == csv else []
            return measure(binaries, port, path, flags, shape.is_piped, steps * HOSTS)

        write_file(shape, steps, csv, is_csv=True)
        if runs:
            write_file(shape, steps, lines, is_csv=False)
            pairs = [(run(csv), run(lines)) for _ in range(runs)]
            medians = [statistics.median(pair[side][0] for pair in pairs) for side in (0, 1)]
            report_ratio("csv", f"{row}, seconds", medians[0], medians[1], "at most 1.5")
            peak = max(pair[0][1] for pair in pairs)
        else:
            _, peak = run(csv)
    report("csv", f"{row}, peak MiB", f"{peak:.0f}", "under 200")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory with tidemarkd and tidemark")
    parser.add_argument("--values", type=int, nargs="+", default=[10_000_000, 100_000_000])
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--memory-only", action="store_true", help="import only the CSV file, once")
    parser.add_argument("--port", type=int, default=18086)
    arguments = parser.parse_args()
    runs = 0 if arguments.memory_only else arguments.runs
    for values in arguments.values:
        for name in arguments.shapes:
            compare(arguments.binaries.absolute(), arguments.port, name, values, runs)


if __name__ == "__main__":
    main()
