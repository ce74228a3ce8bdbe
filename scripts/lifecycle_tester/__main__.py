"""Grows, upgrades, shrinks and damages a cluster under load.

Exits with 1 after a correctness failure or an incomplete run, and with 3 if it only missed a goal.
"""

import argparse
import gc
import os
import shutil
import signal
import sys
import tempfile
import traceback
from pathlib import Path

from .cluster import Cluster
from .report import Report
from .steps import Lifecycle
from .workload import Workload

PASSED, FAILED, MISSED_GOAL = 0, 1, 3


def executable(text: str) -> Path:
    if not os.path.isfile(text) or not os.access(text, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return Path(text).resolve()


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test-long lifecycle", description=__doc__)
    parser.add_argument("--binary", type=executable, required=True, help="the tidemarkd to test")
    parser.add_argument("--old-binary", type=executable, required=True, help="one of a lower feature level")
    for flag, default, meaning in [
        ("--seed", 1, "chooses the data and the requests"),
        ("--megabytes", 300, "size of the historical data, before replication"),
        ("--move-rate", 4, "[nodes] move-rate, in MiB per second"),
        ("--write-rate", 100, "timed writes per second; the other requests scale with it"),
        ("--baseline", 25, "seconds of each latency baseline"),
    ]:
        parser.add_argument(flag, type=positive, default=default, help=f"{meaning} (default: {default})")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Pauses of this process would count as write latency.
    gc.disable()
    sys.setswitchinterval(0.0002)
    directory = Path(tempfile.mkdtemp(prefix="tidemark-lifecycle-"))
    print(", ".join(f"{name} {value}" for name, value in vars(arguments).items()))
    report = Report()
    cluster = Cluster(directory, arguments.binary, arguments.move_rate)
    workload = Workload(cluster, report, arguments.seed, arguments.megabytes, arguments.write_rate)
    try:
        Lifecycle(cluster, workload, report, arguments.old_binary, arguments.baseline).run()
    except (Exception, KeyboardInterrupt):  # noqa: BLE001 (the findings so far are still printed)
        report.fail("incomplete run", traceback.format_exc())
    finally:
        try:
            workload.stop()
        finally:
            cluster.kill()
    report.print_summary()
    if report.failures or report.missed_goals:
        print(f"kept the logs and data in {directory}")
        return FAILED if report.failures else MISSED_GOAL
    shutil.rmtree(directory)
    return PASSED


if __name__ == "__main__":
    sys.exit(main())
