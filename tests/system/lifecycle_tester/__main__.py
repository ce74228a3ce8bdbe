"""Grows, upgrades, shrinks and damages a cluster under load.

Exits with 1 after a correctness failure or an incomplete run, and with 3 if it only missed a goal.
"""

import gc
import sys
import tempfile
from pathlib import Path

from . import runner
from .cluster import Cluster
from .report import Report
from .steps import Lifecycle
from .workload import Workload

FLAGS = [
    ("--megabytes", 300, "size of the historical data, before replication"),
    ("--move-rate", 4, "[nodes] move-rate, in MiB per second"),
    ("--write-rate", 100, "timed writes per second; the other requests scale with it"),
    ("--baseline", 25, "seconds of each latency baseline"),
]


def main() -> int:
    arguments = runner.parse_arguments("lifecycle", __doc__, FLAGS)
    # Pauses of this process would count as write latency.
    gc.disable()
    sys.setswitchinterval(0.0002)
    directory = Path(tempfile.mkdtemp(prefix="tidemark-lifecycle-"))
    report = Report()
    # Whole shards move, so a node gets as many as on a machine with six cores.
    settings = f"shards-per-node = 6\n[nodes]\nmove-rate = {arguments.move_rate << 20}"
    cluster = Cluster(directory, arguments.binary, settings)
    workload = Workload(cluster, report, arguments.seed, arguments.megabytes, arguments.write_rate)
    lifecycle = Lifecycle(cluster, workload, report, arguments.old_binary, arguments.baseline)
    return runner.run(cluster, report, lifecycle.run, workload.stop)


if __name__ == "__main__":
    sys.exit(main())
