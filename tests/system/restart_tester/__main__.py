"""Restarts the nodes of a cluster in turn, gated only by /ready, under writes, dashboards and exports that go
through HAProxy. Exits with 1 if a request fails or carries a warning. Needs root, for private hosts files."""

import argparse
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from system_harness.arguments import executable, positive
from system_harness.ports import reserve_ports

from .cluster import NODES, PORTS, Cluster
from .workload import Violation, Workload


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m restart_tester", description=__doc__)
    add = parser.add_argument
    add("--binary", type=executable, required=True, help="the tidemarkd to test")
    add("--restarts", type=positive, default=10, help="restarts of every node (default: %(default)s)")
    add("--replicas", type=int, choices=(2, 3), help="the replication factor (default: each in turn)")
    add(
        "--stale-dns",
        type=float,
        default=20,
        metavar="SECONDS",
        help="how long peers resolve the old address of a restarted node (default: %(default)s)",
    )
    add("--port", type=int, default=28000, help="the lowest loopback port to use (default: %(default)s)")
    return parser.parse_args()


def roll(arguments: argparse.Namespace, replicas: int, root: Path) -> None:
    with ExitStack() as stack:
        reservation, ports = reserve_ports(arguments.port, PORTS)
        stack.enter_context(reservation)
        cluster = Cluster(arguments.binary, root, ports)
        stack.callback(cluster.close)
        cluster.start()
        workload = Workload(cluster.address, replicas)
        stack.callback(workload.stop)
        workload.start()
        for restart in range(1, arguments.restarts + 1):
            for index in range(NODES):
                begun = time.monotonic()
                cluster.stop_node(index)
                stopped = time.monotonic()
                cluster.replace_node(index, arguments.stale_dns)
                times = f"stopped in {stopped - begun:.1f} s, ready in {time.monotonic() - stopped:.1f} s"
                print(f"restart {restart}, node {index + 1}: {times}; {workload.summary()}", flush=True)
        workload.verify()


def run(arguments: argparse.Namespace, replicas: int) -> bool:
    root = Path(tempfile.mkdtemp(prefix="tidemark-restarts-"))
    try:
        roll(arguments, replicas, root)
    except (Violation, OSError, subprocess.SubprocessError) as error:
        print(f"{replicas} replicas: FAILED; kept {root}\n{error}", flush=True)
        return False
    shutil.rmtree(root)
    print(f"{replicas} replicas: passed", flush=True)
    return True


def main() -> int:
    arguments = parse_arguments()
    # Exits through the `ExitStack`, which kills the processes.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    passed = [run(arguments, replicas) for replicas in (2, 3) if arguments.replicas in (None, replicas)]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
