"""One Prometheus scrapes and writes with both protocols. Then it and an empty one read the samples back."""

import math
import time
from contextlib import ExitStack
from pathlib import Path

from system_harness.waiting import TIMEOUT, retry, wait_for

from .answers import Answers
from .report import Report, expect
from .servers import Json, Node, Prometheus
from .targets import NATIVE_HISTOGRAM, Targets

MESSAGES = {"v1": "prometheus.WriteRequest", "v2": "io.prometheus.write.v2.Request"}
# Each job has a queue and a database for each protocol, named like `app_v1`.
QUEUES = [(job, protocol) for job in ("app", "native") for protocol in MESSAGES]
TWIN = "finite"


def remote_write(node: Node, job: str, protocol: str) -> Json:
    return {
        "name": f"{job}_{protocol}",
        "url": f"http://{node.address}/api/v1/prom/write?db={job}_{protocol}",
        "protobuf_message": MESSAGES[protocol],
        "send_native_histograms": True,
        "write_relabel_configs": [{"source_labels": ["job"], "regex": job, "action": "keep"}],
        "queue_config": {"batch_send_deadline": "200ms", "max_backoff": "200ms"},
    }


def queue_metric(writer: Prometheus, queue: str, name: str) -> float:
    return writer.metric(f"remote_storage_{name}", f'remote_name="{queue}"')


def scrape(targets: Targets, writer: Prometheus, first: Node, second: Node) -> None:
    """Runs three generations of pods. Leaves the first node with a TSM file, and the second one stale."""
    targets.wait_until_scraped()
    first.stop()
    first.start()
    targets.roll_out(1)
    targets.wait_until_scraped()
    second.kill()
    targets.roll_out(2)
    targets.wait_until_scraped()
    targets.remove_all()
    wait_for("the last stale markers", lambda: not writer.query("up"), TIMEOUT, 0.1)


def wait_until_sent(writer: Prometheus, queue: str) -> None:
    def is_sent() -> bool:
        sent, dropped, retried, *pending = (
            queue_metric(writer, queue, name)
            for name in (
                "samples_total",
                "samples_dropped_total",
                "samples_retried_total",
                "samples_pending",
                "histograms_pending",
            )
        )
        scraped = writer.metric("tsdb_head_samples_appended_total", 'type="float"')
        return sent + dropped - retried >= scraped and not any(pending)

    wait_for(f"the queue {queue} to drain", is_sent, TIMEOUT, 0.1)


def check_sender(report: Report, writer: Prometheus, node: Node) -> None:
    for job, protocol in QUEUES:
        queue = f"{job}_{protocol}"
        with report.check(f"{queue}: the sender counts no failed samples"):
            sent, failed = (queue_metric(writer, queue, f"samples{it}_total") for it in ("", "_failed"))
            expect(sent > 0 and failed == 0, f"{failed:.0f} of {sent:.0f} samples failed")
    for protocol in MESSAGES:
        queue = f"native_{protocol}"
        with report.check(f"{queue}: native histograms are reported"):
            assert queue_metric(writer, queue, "histograms_total") > 0, "the writer sent no histograms"
            lines = [row["line"] for row in node.rows(f"SHOW REJECTS ON {queue}")]
            expect(any(NATIVE_HISTOGRAM in line for line in lines), f"SHOW REJECTS has {lines[:3]}")
            expect(bool(node.rows("SELECT value FROM up", queue)), "the other samples were not stored")
            # Only 2.0 can tell the sender.
            failed = queue_metric(writer, queue, "histograms_failed_total")
            expect((failed > 0) == (protocol == "v2"), f"the sender counts {failed:.0f} failed histograms")


def compact(node: Node) -> None:
    node.stop()
    node.start(compacts=True)

    def is_compacted() -> bool:
        is_idle = node.metric("cache_rows") == 0 and node.metric("compactions") == 0
        return is_idle and node.metric("compactions_full_total") > 0

    wait_for("a full compaction", is_compacted, TIMEOUT, 0.5)


def run(report: Report, stack: ExitStack, binary: Path, prometheus: Path, root: Path) -> None:
    first = Node(stack, binary, root / "first")
    second = Node(stack, binary, root / "second", first.rpc_address)
    first.start()
    second.start()
    for database in (TWIN, *map("_".join, QUEUES)):
        first.result(f"CREATE DATABASE {database} WITH REPLICATION 2")

    start, targets = math.floor(time.time()), Targets(stack, root)
    queues = [remote_write(first, job, protocol) for job, protocol in QUEUES]
    config = {"scrape_configs": [targets.scrape_config()], "remote_write": queues}
    writer = Prometheus(stack, prometheus, root / "writer", config)
    reader = Prometheus(stack, prometheus, root / "reader", {})
    scrape(targets, writer, first, second)
    for queue in map("_".join, QUEUES):
        wait_until_sent(writer, queue)
    answers = Answers(writer, start, math.ceil(time.time()) + 2)
    first.write(TWIN, answers.finite_samples_as_lines())

    def check_reads(state: str, node: Node) -> None:
        for database in (f"app_{protocol}" for protocol in MESSAGES):
            # The writer merges the remote series with its own, which works only if they are in order.
            for name, client in (("an empty Prometheus", reader), ("the writer", writer)):
                with report.check(f"{database} {state}: {name} reads the same answers"):
                    client.read_from(node.address, database)
                    answers.check_promql(client)
            with report.check(f"{database} {state}: InfluxQL ignores the markers"):
                answers.check_influxql(node, database, TWIN)

    check_reads("as written", first)

    second.start()
    second.wait_until_replicated()
    # SHOW REJECTS needs all nodes.
    check_sender(report, writer, first)
    for node in (second, first):
        compact(node)
        node.wait_until_replicated()
    check_reads("after compaction", first)

    # Afterwards, one replica is a repaired stale one and the other is its copy, so either may be read.
    first.lose_data()
    first.start()
    first.wait_until_replicated()
    check_reads("after repair", first)

    restored = Node(stack, binary, root / "restored")
    restored.start()
    retry(lambda: first.run_tool("backup", root / "backup"))
    restored.run_tool("restore", root / "backup")
    check_reads("after restore", restored)
