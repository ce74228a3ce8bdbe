"""What the lifecycle and upgrade tests share: their common flags, the cleanup and the exit codes."""

import argparse
import shutil
import signal
import traceback
from collections.abc import Callable

from system_harness.arguments import executable, positive

from .cluster import Cluster
from .report import Report

PASSED, FAILED, MISSED_GOAL = 0, 1, 3


def parse_arguments(part: str, description: str, flags: list[tuple[str, int, str]]) -> argparse.Namespace:
    """`flags` has the name, default and meaning of each further flag."""
    parser = argparse.ArgumentParser(prog=f"scripts/test-long {part}", description=description)
    parser.add_argument("--binary", type=executable, required=True, help="the tidemarkd to test")
    parser.add_argument("--old-binary", type=executable, required=True, help="that of the last release")
    for flag, default, meaning in [("--seed", 1, "chooses the data and the requests"), *flags]:
        parser.add_argument(flag, type=positive, default=default, help=f"{meaning} (default: {default})")
    arguments = parser.parse_args()
    print(", ".join(f"{name} {value}" for name, value in vars(arguments).items()))
    return arguments


def run(cluster: Cluster, report: Report, steps: Callable[[], None], stop_clients: Callable[[], None]) -> int:
    """Runs `steps`, ends all clients and nodes, and returns the exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        steps()
    except (Exception, KeyboardInterrupt):  # noqa: BLE001 (the findings so far are still printed)
        report.fail("incomplete run", traceback.format_exc())
    finally:
        try:
            stop_clients()
        finally:
            cluster.kill()
    report.print_summary()
    if report.failures or report.missed_goals:
        print(f"kept the logs and data in {cluster.directory}")
        return FAILED if report.failures else MISSED_GOAL
    shutil.rmtree(cluster.directory)
    return PASSED
