#!/usr/bin/env python3
"""Measures the server's CPU per sample for Prometheus remote write and remote read, in two builds.

The builds alternate, and each result is a median. The baseline needs only remote write 1.0 and sampled reads.
It needs libsnappy.
"""

import argparse
import hashlib
import itertools
import random
import re
import statistics
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from harness import (
    START_SECONDS,
    Node,
    log,
    report,
    report_ratio,
    started,
    wait_until,
    wait_until_settled,
)
from remote_messages import (
    CONTENT_TYPES,
    SAMPLES,
    STREAMED_XOR_CHUNKS,
    Labels,
    WriteTemplate,
    count_sampled,
    count_streamed,
    read_request,
    sample,
)
from system_harness.arguments import executable, positive
from system_harness.client import Client

START_MS, INTERVAL_MS = START_SECONDS * 1000, 15_000
# Prometheus's default `max_samples_per_send`.
SAMPLES_PER_REQUEST = 2000
WRITTEN_SERIES = 10 * SAMPLES_PER_REQUEST
# One day.
SCRAPES_READ = 5760
METRICS = 30
SERIES_PER_HOST = 6 * METRICS
KINDS = ("seconds_total", "usage_bytes", "ratio")
# Series share this many sequences of values, because encoding each sample in Python would take minutes.
SEQUENCES = 10 * len(KINDS)


def labels(series: int) -> Labels:
    """Resembles cAdvisor's labels."""
    pod, host = series // METRICS, series // SERIES_PER_HOST
    digest = hashlib.sha256(str(pod).encode()).hexdigest()
    return {
        "__name__": f"container_resource{series % METRICS}_{KINDS[series % len(KINDS)]}",
        "cluster": "production-eu-west-1",
        "container": f"service-{pod % 40}",
        "id": f"/kubepods.slice/kubepods-burstable.slice/pod{digest[:32]}.slice/cri-containerd-{digest}",
        "image": f"registry.example.org/team-{pod % 8}/service-{pod % 40}:1.{pod % 5}.0",
        "instance": f"10.0.{host // 250}.{host % 250}:10250",
        "job": "kubelet",
        "namespace": f"team-{pod % 8}",
        "node": f"worker-{host}.example.org",
        "pod": f"service-{pod % 40}-{digest[:10]}-{digest[10:15]}",
    }


def sequence(seed: int, scrapes: int) -> list[bytes]:
    """Returns the samples of a counter, a gauge or a noisy float. None is 0, so all have the same size."""
    generator = random.Random(seed)
    values: Iterable[float]
    match KINDS[seed % len(KINDS)]:
        case "seconds_total":
            values = itertools.accumulate(generator.randint(1, 200) for _ in range(scrapes))
        case "usage_bytes":
            steps = (generator.choice((-4096, 0, 0, 4096)) for _ in range(scrapes - 1))
            values = itertools.accumulate(steps, initial=1 << 30)
        case _:
            values = (generator.uniform(0.1, 1) for _ in range(scrapes))
    return [sample(value, START_MS + at * INTERVAL_MS) for at, value in enumerate(values)]


def scrape_bodies(protocol: str, scrapes: int) -> list[list[bytes]]:
    """Returns the requests of each scrape, which have one sample per series."""
    sequences = [sequence(seed, scrapes) for seed in range(SEQUENCES)]
    batches = [range(it, it + SAMPLES_PER_REQUEST) for it in range(0, WRITTEN_SERIES, SAMPLES_PER_REQUEST)]
    templates = [(WriteTemplate(protocol, [labels(it) for it in batch]), batch) for batch in batches]
    return [
        [template.body([sequences[it % SEQUENCES][at] for it in batch]) for template, batch in templates]
        for at in range(scrapes)
    ]


def history_bodies(series: int) -> Iterator[bytes]:
    days = [b"".join(sequence(seed, SCRAPES_READ)) for seed in range(SEQUENCES)]
    for first in range(0, series, METRICS):
        batch = range(first, min(first + METRICS, series))
        yield WriteTemplate("1.0", [labels(it) for it in batch]).body([days[it % SEQUENCES] for it in batch])


def write(node: Node, protocol: str, bodies: Iterable[bytes]) -> None:
    client = Client(node.address, keep_alive=True)
    headers = {"Content-Type": CONTENT_TYPES[protocol], "Content-Encoding": "snappy"}
    for body in bodies:

        def is_stored(body: bytes = body) -> bool:
            status, text = client.exchange("POST", "/api/v1/prom/write?db=benchmark", body, headers)
            if status not in (204, 503):
                sys.exit(f"remote write {protocol} to {node.binary} got status {status}: {text[:500]!r}")
            return status == 204

        wait_until("a write succeeds", is_stored, 0.1)
    client.disconnect()


def check_count(what: str, count: int, expected: int) -> None:
    if count != expected:
        sys.exit(f"{what} has {count} samples instead of {expected}")


def measure_write(binary: Path, port: int, protocol: str, scrapes: list[list[bytes]]) -> float:
    """Returns nanoseconds of CPU per sample, without the first scrape, which creates the series."""
    with tempfile.TemporaryDirectory() as directory:
        node = Node(binary, Path(directory) / "node", port, "")
        with started([node]):
            node.query("CREATE DATABASE benchmark")
            write(node, protocol, scrapes[0])
            before = node.cpu_seconds()
            write(node, protocol, itertools.chain(*scrapes[1:]))
            seconds = node.cpu_seconds() - before
            stored = sum(row["count"] for row in node.query("SELECT count(value) FROM /./"))
    check_count("the database", stored, len(scrapes) * WRITTEN_SERIES)
    return seconds * 1e9 / ((len(scrapes) - 1) * WRITTEN_SERIES)


def compare_writes(binary: Path, baseline: Path, port: int, samples: int, runs: int) -> None:
    bodies = {it: scrape_bodies(it, 1 + max(1, samples // WRITTEN_SERIES)) for it in CONTENT_TYPES}
    cases = ((baseline, "1.0"), (binary, "1.0"), (binary, "2.0"))
    rounds = [[measure_write(build, port, it, bodies[it]) for build, it in cases] for _ in range(runs)]
    log(f"ns per sample in each round (baseline, 1.0, 2.0): {[list(map(round, it)) for it in rounds]}")
    old, first, second = map(statistics.median, zip(*rounds, strict=True))
    report_ratio("prometheus", "write 1.0 against the baseline, CPU ns per sample", first, old, "at most 1")
    report_ratio("prometheus", "write 2.0 against 1.0, CPU ns per sample", second, first, "at most 1")


def measure_read(node: Node, series: int, response_type: int) -> tuple[float, float]:
    """Starts the node and reads everything. Returns nanoseconds of CPU per sample, and the peak MiB."""
    is_streamed = response_type == STREAMED_XOR_CHUNKS
    node.environment["TIDEMARK_ENGINE_MEMORY"] = "256m" if is_streamed else "2g"
    # A sampled response must fit in memory, so it covers one host.
    hosts = [{"node": labels(it)["node"]} for it in range(0, series, SERIES_PER_HOST)]
    count = 0
    with started([node]):
        before = node.cpu_seconds()
        for matchers in [{"job": "kubelet"}] if is_streamed else hosts:
            request = read_request(matchers, START_MS, START_MS + SCRAPES_READ * INTERVAL_MS, response_type)
            status, body = node.request("/api/v1/prom/read?db=benchmark", request)
            if status != 200:
                sys.exit(f"remote read from {node.binary} got status {status}: {body[:500]!r}")
            count += count_streamed(body) if is_streamed else count_sampled(body, len(sample(1, START_MS)))
        seconds = node.cpu_seconds() - before
        (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text("utf-8"))
    check_count(f"the read from {node.binary}", count, series * SCRAPES_READ)
    return seconds * 1e9 / count, int(peak_kib) / 1024


def load_history(node: Node, series: int) -> None:
    with started([node]):
        node.query("CREATE DATABASE benchmark")
        write(node, "1.0", history_bodies(series))
        wait_until_settled([node])
        node.stop()
    # A compaction during a read would count as its CPU time.
    node.environment["TIDEMARK_DATA_COMPACT_FULL_WRITE_COLD_DURATION"] = "4h"


def compare_reads(binary: Path, baseline: Path, port: int, samples: int, runs: int) -> None:
    series = -(-samples // SCRAPES_READ)
    with tempfile.TemporaryDirectory() as directory:
        old = Node(baseline, Path(directory) / "baseline", port, "")
        new = Node(binary, Path(directory) / "new", port, "")
        for node in (old, new):
            load_history(node, series)
        cases = ((old, SAMPLES), (new, STREAMED_XOR_CHUNKS))
        rounds = [[measure_read(node, series, it) for node, it in cases] for _ in range(runs)]
    log(f"ns per sample in each round (baseline, streamed): {[[round(ns) for ns, _ in it] for it in rounds]}")
    sampled, streamed = (statistics.median(it[side][0] for it in rounds) for side in (0, 1))
    row = f"read of {series * SCRAPES_READ:,} samples"
    report_ratio("prometheus", f"{row}, CPU ns per sample", streamed, sampled, "at most 0.5")
    report("prometheus", f"{row}, peak MiB", f"{max(it[1][1] for it in rounds):.0f}", "under 256")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=executable, help="the tidemarkd to measure")
    parser.add_argument("baseline", type=executable, help="the tidemarkd to compare it with")
    parser.add_argument("--only", choices=("write", "read"))
    parser.add_argument("--write-samples", type=positive, default=1_500_000)
    parser.add_argument("--read-samples", type=positive, default=20_000_000)
    parser.add_argument("--runs", type=positive, default=3)
    parser.add_argument("--port", type=int, default=18086)
    options = parser.parse_args()
    if options.only != "read":
        compare_writes(options.binary, options.baseline, options.port, options.write_samples, options.runs)
    if options.only != "write":
        compare_reads(options.binary, options.baseline, options.port, options.read_samples, options.runs)


if __name__ == "__main__":
    main()
