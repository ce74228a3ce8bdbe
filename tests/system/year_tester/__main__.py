"""Checks that a server runs for a year within its memory budget. Exits with 1 if a step fails."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from system_harness.arguments import executable
from system_harness.ports import reserve_ports
from system_harness.waiting import NotYet

from . import small_machine
from .node import Violation
from .year import Year

NODES_BY_STEP = {"node": 1, "cluster": 3, "cgroup": 1}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m year_tester", description=__doc__)
    add = parser.add_argument
    add("--binary", type=executable, required=True, help="the tidemarkd to test")
    add(
        "--only",
        choices=NODES_BY_STEP,
        help="run one step; only cgroup needs root and accepts a release build",
    )
    add(
        "--every", type=int, choices=(1, 2, 3, 5, 10, 15), help="days between workloads (default: 1 per node)"
    )
    add("--port", type=int, default=27000, help="the lowest loopback port to use (default: %(default)s)")
    return parser.parse_args()


def run_step(arguments: argparse.Namespace, step: str) -> bool:
    root = Path(tempfile.mkdtemp(prefix=f"tidemark-year-{step}-"))
    begun, cpu_begun = time.monotonic(), sum(os.times()[:4])
    reservation, ports = reserve_ports(arguments.port, 2 * max(NODES_BY_STEP.values()))
    try:
        with reservation:
            if step == "cgroup":
                small_machine.run(arguments.binary, root, ports.start)
            else:
                nodes = NODES_BY_STEP[step]
                Year(arguments.binary, root, ports[: 2 * nodes], arguments.every or nodes).run()
    except (Violation, NotYet, OSError) as error:
        print(f"{step}: FAILED; kept {root}\n{error}", flush=True)
        return False
    shutil.rmtree(root)
    cost = f"{time.monotonic() - begun:.0f} s and {sum(os.times()[:4]) - cpu_begun:.0f} CPU s"
    print(f"{step}: passed in {cost}", flush=True)
    return True


def main() -> int:
    arguments = parse_arguments()
    # Exits through the `finally` blocks, which kill the servers and remove the cgroup.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    passed = [run_step(arguments, step) for step in NODES_BY_STEP if arguments.only in (None, step)]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
