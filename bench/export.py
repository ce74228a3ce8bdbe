"""Times `tidemark -export` to Parquet against line protocol, and measures the shell's peak memory.

DuckDB counts the values of every Parquet export. Run it with `bench/measure export`.
"""

import argparse
import base64
import random
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import duckdb  # type: ignore[import-not-found]
from harness import (
    START_SECONDS,
    Node,
    report,
    report_ratio,
    started,
    wait_until_settled,
)

HOSTS = 100
ROUNDS = 3


@dataclass(frozen=True)
class Shape:
    name: str
    rows: int
    values_per_row: int
    # Returns a row's line, without its time.
    line: Callable[[int], str]
    rows_per_write: int = 10_000
    has_writer: bool = False


def shapes(millions: list[float], scale: float) -> list[Shape]:
    generator = random.Random(1)
    # A prime number of them, so that a series repeats its values only after that many rows.
    fields = [",".join(f"f{at}={generator.uniform(0, 100):.2f}" for at in range(10)) for _ in range(100_003)]
    tags = [",".join(f"t{at}=value-{host // (at + 1)}" for at in range(10)) for host in range(HOSTS)]

    def dense(row: int) -> str:
        return f"m,host=h{row % HOSTS} {fields[row % len(fields)]}"

    def small(row: int) -> str:
        return f"m{row // 10} v={row}"

    def strings(row: int) -> str:
        return f'm s="{base64.b64encode(generator.randbytes(45_000 if row else 15 << 20)).decode()}"'

    return [
        *(Shape(f"{it:g} million values in 10 fields", int(it * 100_000), 10, dense) for it in millions),
        Shape("One field with 10 tags", int(2e6 * scale), 1, lambda row: f"m,{tags[row % HOSTS]} v={row}"),
        Shape("Small measurements", int(20_000 * scale), 1, small),
        Shape("Small measurements, beside a writer", int(20_000 * scale), 1, small, has_writer=True),
        Shape("2,000 sparse fields", int(50_000 * scale), 1, lambda row: f"m f{row % 2000}={row}"),
        Shape("Strings of 60 kB, and one of 20 MiB", int(16_000 * scale), 1, strings, rows_per_write=20),
    ]


@contextmanager
def writing(path: Path, is_enabled: bool) -> Iterator[None]:
    """Keeps unsynced data in the export's file system, as another program would."""
    stop = threading.Event()

    def write() -> None:
        with path.open("wb") as file:
            while is_enabled and not stop.wait(0.02):
                file.seek(file.tell() % (1 << 30))
                file.write(bytes(1 << 20))
        path.unlink()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@dataclass
class Benchmark:
    node: Node
    shell: Path
    directory: Path

    def load(self, shape: Shape) -> None:
        self.node.query("DROP DATABASE benchmark")
        self.node.query("CREATE DATABASE benchmark")
        lines = (f"{shape.line(row)} {START_SECONDS + row}" for row in range(shape.rows))
        while batch := list(islice(lines, shape.rows_per_write)):
            self.node.write(batch)
        wait_until_settled([self.node])

    def export(self, shape: Shape, name: str) -> tuple[float, float]:
        """Returns the seconds and the peak memory in MiB."""
        out, peak = self.directory / "out", self.directory / "peak"
        out.mkdir()
        # A child of this process would inherit its peak.
        command: list[str | Path] = ["/usr/bin/time", "--format=%M", "--output", peak, self.shell]
        command += ["-host", self.node.address, "-export", "-format", name, "-path", out / name]
        with writing(self.directory / "other", shape.has_writer):
            start = time.perf_counter()
            totals = subprocess.check_output(command, text=True)
            seconds = time.perf_counter() - start
        if not totals.startswith(f"Exported {shape.rows} points"):
            sys.exit(f"{shape.name}: expected {shape.rows} points: {totals}")
        if name == "parquet":
            query = f"SELECT count(COLUMNS('^(f[0-9]+|v|s)$')) FROM '{out}/**/*.parquet'"
            if (count := sum(duckdb.sql(query).fetchall()[0])) != shape.rows * shape.values_per_row:
                sys.exit(f"{shape.name}: DuckDB counts {count} values")
        shutil.rmtree(out)
        return seconds, int(peak.read_text("utf-8")) / 1024

    def compare(self, shape: Shape) -> float:
        """Reports the times, and returns the peak memory for Parquet."""
        # The formats take turns, because the machine's speed drifts.
        rounds = [(self.export(shape, "parquet"), self.export(shape, "line")) for _ in range(ROUNDS)]
        parquet, line = (statistics.median(it[side][0] for it in rounds) for side in (0, 1))
        report_ratio("export", f"{shape.name}: Parquet versus line protocol, s", parquet, line, "at most 1")
        return max(it[0][1] for it in rounds)

    def measure(self, shape: Shape, is_memory_only: bool) -> None:
        self.load(shape)
        peak = self.export(shape, "parquet")[1] if is_memory_only else self.compare(shape)
        report("export", f"{shape.name}: peak RSS for Parquet, MiB", f"{peak:.0f}", "at most 200")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of tidemarkd and tidemark")
    parser.add_argument("directory", type=Path, help="a new directory for the data")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--millions", type=float, nargs="*", default=[10, 100], help="values in 10 fields")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the rows of the other shapes")
    parser.add_argument("--memory-only", action="store_true", help="export only to Parquet, once")
    options = parser.parse_args()
    node = Node(options.binaries / "tidemarkd", options.directory / "node", options.port, join="")
    with started([node]):
        benchmark = Benchmark(node, options.binaries / "tidemark", options.directory)
        for shape in shapes(options.millions, options.scale):
            if shape.rows > 0:
                benchmark.measure(shape, options.memory_only)


if __name__ == "__main__":
    main()
