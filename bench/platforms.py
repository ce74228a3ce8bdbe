#!/usr/bin/env python3
"""Measures the cost of running without io_uring, and without AVX2.

Each result is the median over the rounds of a ratio to the default configuration in the same round.
"""

import argparse
import json
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import geometric_mean, median

from harness import START_SECONDS, Node, report, started, wait_until_settled

GOAL = "at most 1.3"
LINES_PER_REQUEST = 5000
QUERY_STEPS = 8640
DEFAULT = {"TIDEMARK_ENGINE_IO": "io_uring", "TIDEMARK_ENGINE_PIN_CORES": "always"}
VARIANTS = {
    "default": DEFAULT,
    "epoll": DEFAULT | {"TIDEMARK_ENGINE_IO": "epoll"},
    # The tunable also selects glibc's older string functions.
    "no AVX2": DEFAULT
    | {
        "TIDEMARK_NO_AVX2": "1",
        "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX,-AVX2,-AVX512F,-AVX512VL,-AVX_Fast_Unaligned_Load",
    },
}

# The measurements of each variant, one per round.
Samples = defaultdict[str, list[float]]


def run_bench(options: argparse.Namespace, arguments: str) -> list[str]:
    command = [options.binaries / "tidemark-bench", *arguments.split()]
    return subprocess.check_output(command, text=True).splitlines()


def float_lines(places: int) -> list[str]:
    generator = random.Random(1)
    fields = [",".join(f"f{n}={generator.random() * 100:.{places}f}" for n in range(10)) for _ in range(9973)]
    return [
        f"m,host=h{row % 100} {fields[row % len(fields)]} {START_SECONDS + row // 100}000000000"
        for row in range(500_000)
    ]


def shuffled(lines: list[str]) -> list[str]:
    """Shuffles within each request, so that the parser cannot predict the next series."""
    generator = random.Random(1)
    return [line for batch in batches(lines) for line in generator.sample(batch, len(batch))]


def batches(lines: list[str]) -> Iterator[list[str]]:
    return (lines[at : at + LINES_PER_REQUEST] for at in range(0, len(lines), LINES_PER_REQUEST))


@contextmanager
def loaded_server(options: argparse.Namespace, variant: str, bodies: list[bytes]) -> Iterator[Node]:
    port = options.port + 10 * list(VARIANTS).index(variant)
    root = options.directory / str(port)
    # Fails if the directory exists, because it is deleted afterwards.
    root.mkdir(parents=True)
    node = Node(options.binaries / "tidemarkd", root, port, "")
    node.environment = VARIANTS[variant]
    try:
        with started([node]):
            node.query("CREATE DATABASE benchmark")
            for body in bodies:
                while (response := node.request("/write?db=benchmark", body))[0] == 503:
                    time.sleep(0.1)
                if response[0] != 204:
                    sys.exit(f"a write failed: {response}")
            yield node
    finally:
        shutil.rmtree(root)


def report_ratios(name: str, samples: Samples) -> dict[str, float]:
    ratios = {
        variant: median(a / b for a, b in zip(samples[variant], samples["default"], strict=True))
        for variant in list(VARIANTS)[1:]
    }
    report("platforms", f"{name} | Default", f"{median(samples['default']):.3f}")
    for variant, ratio in ratios.items():
        report("platforms", f"{name} | Ratio with {variant}", f"{ratio:.2f}", GOAL)
    return ratios


def ingest(options: argparse.Namespace) -> None:
    """Counts the CPU time of a whole server process, including the snapshot at its shutdown."""
    data_sets: dict[str, Callable[[], list[str]]] = {
        "cpu-only": lambda: run_bench(options, "print"),
        "devops": lambda: run_bench(options, "print --kind devops --steps 500"),
        "cardinality": lambda: run_bench(options, "print --kind cardinality --hosts 300000 --steps 2"),
        "shuffled": lambda: shuffled(run_bench(options, "print --hosts 5000 --steps 100")),
        "decimals": lambda: float_lines(2),
        "17-digit floats": lambda: float_lines(15),
    }
    for name in options.data_sets or data_sets:
        bodies = ["\n".join(batch).encode() for batch in batches(data_sets[name]())]
        samples: Samples = defaultdict(list)
        for variant in list(VARIANTS) * options.rounds:
            before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
            with loaded_server(options, variant, bodies) as node:
                if node.stop():
                    sys.exit("the server failed to shut down")
            samples[variant].append(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)
        report_ratios(f"Ingest of {name}, CPU seconds", samples)


def queries(options: argparse.Namespace) -> None:
    bodies = ["\n".join(it).encode() for it in batches(run_bench(options, f"print --steps {QUERY_STEPS}"))]
    samples: defaultdict[str, Samples] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        nodes = {it: stack.enter_context(loaded_server(options, it, bodies)) for it in VARIANTS}
        # Longer than the delay before a full compaction.
        time.sleep(10)
        wait_until_settled(list(nodes.values()))
        # The servers use the first CPU. The client would compete with them there.
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
        for variant in list(VARIANTS) * options.rounds:
            arguments = f"query --json --steps {QUERY_STEPS} --address {nodes[variant].address}"
            for result in json.loads(run_bench(options, f"{arguments} --budget-ms 200")[-1]):
                samples[result["query"]][variant].append(result["p50_ms"])
    ratios = [report_ratios(f"`{name}`, median ms", values) for name, values in samples.items()]
    for variant in ratios[0]:
        mean = geometric_mean(it[variant] for it in ratios)
        report("platforms", f"Geometric mean of the queries | Ratio with {variant}", f"{mean:.2f}", GOAL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of tidemarkd and tidemark-bench")
    parser.add_argument("directory", type=Path, help="where to create the servers' directories")
    parser.add_argument("--port", type=int, required=True, help="the first of 30 loopback ports")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-sets", nargs="+", help="measure the ingest of only these, such as cpu-only")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    ingest(options)
    queries(options)


if __name__ == "__main__":
    main()
