"""Sends large, ordinary requests to influxd and then to Tidemark, in the same memory.

Tidemark must return whatever influxd returns, without a retry. It may refuse anything else with an error that
names the setting or asks for a retry. It must stay alive, and accept small writes meanwhile. TMPDIR must be
on a disk, because the files of a tmpfs count as memory.
"""

import argparse
import itertools
import shutil
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from system_harness.arguments import executable, positive
from system_harness.client import Client, NoResponse
from system_harness.waiting import retry

from .cases import CASES, START, Refused, load, write
from .servers import InfluxDB, Machine, Tidemark, peak_mebibytes, ping, running

SMALL_WRITE_INTERVAL = 0.1
# In 256 MiB, influxd sometimes runs out of memory before the first case.
FAILED_LOADS_MAX = 10
# The last is the smallest machine on which Tidemark uses 16 cores.
MEBIBYTES = [256, 512, 1024, 2048]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test-long large", description=__doc__)
    add = parser.add_argument
    add("--binary", type=executable, required=True, help="the tidemarkd to test")
    add("--influxd", type=executable, default=shutil.which("influxd") or "influxd", help="the reference")
    add("--mebibytes", type=positive, nargs="+", default=MEBIBYTES, help="default: %(default)s")
    add("--cores", type=positive, nargs="+", default=[1, 4, 16], help="the CPUs to size for: %(default)s")
    add("--cases", choices=CASES, nargs="+", default=list(CASES), metavar="CASE", help="of: %(choices)s")
    return parser.parse_args()


def influxd_results(binary: Path, machine: Machine, names: list[str]) -> dict[str, str]:
    """Returns the results of the cases that influxd serves. It starts afresh after each other case."""
    results, remaining, failed_loads = {}, list(names), 0
    while remaining:
        with running(InfluxDB, binary, machine) as server:
            client = Client(server.address)
            try:
                load(client)
            except (Refused, NoResponse) as error:
                print(f"  influxd failed to load the data: {error}", flush=True)
                failed_loads += 1
                if failed_loads > FAILED_LOADS_MAX:
                    raise
                continue
            try:
                while remaining:
                    name = remaining.pop(0)
                    results[name] = CASES[name](client)
            except (Refused, NoResponse) as error:
                print(f"  {name}: influxd failed: {error}", flush=True)
    return results


def write_until(client: Client, done: threading.Event) -> None:
    while not done.wait(SMALL_WRITE_INTERVAL):
        write(client, [f"agent v=1 {START}"])


def check_case(client: Client, name: str, expected: str | None) -> bool:
    done, begun = threading.Event(), time.monotonic()
    with ThreadPoolExecutor(1) as thread:
        small_writes = thread.submit(write_until, client, done)
        try:
            result = CASES[name](client)
            passed = expected in (None, result)
        except (Refused, NoResponse) as error:
            result = str(error)
            is_temporary = result.startswith("503") and "retry later" in result
            passed = expected is None and (is_temporary or "[engine] memory" in result)
        finally:
            done.set()
    if failure := small_writes.exception():
        passed, result = False, f"a small write failed: {failure}"
    verdict = "ok" if passed else f"FAILED (influxd: {expected})"
    print(f"  {name}: {verdict} in {time.monotonic() - begun:.1f} s: {result}", flush=True)
    return passed


def check_machine(arguments: argparse.Namespace, machine: Machine) -> bool:
    print(f"{machine.mebibytes} MiB, {machine.cpus} CPUs, of which Tidemark uses {machine.cores}", flush=True)
    try:
        expected = influxd_results(arguments.influxd, machine, arguments.cases)
        print(f"  influxd served {len(expected)} of {len(arguments.cases)} cases", flush=True)
        with running(Tidemark, arguments.binary, machine) as server:
            client = Client(server.address)
            load(client)
            passed = [check_case(client, name, expected.get(name)) for name in arguments.cases]
            retry(lambda: ping(server))
            print(f"  Tidemark's peak was {peak_mebibytes(server)} MiB", flush=True)
    except (Refused, NoResponse, OSError) as error:
        print(f"  FAILED: {error}", flush=True)
        return False
    return all(passed)


def main() -> int:
    arguments = parse_arguments()
    # Exits through the `finally` blocks, which kill the server and remove the cgroup.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    machines = itertools.starmap(Machine, itertools.product(arguments.mebibytes, arguments.cores))
    passed = [check_machine(arguments, machine) for machine in machines]
    print(f"{sum(passed)} of {len(passed)} machines passed")
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
