"""Tests clusters of real tidemarkd processes under faults. Needs root.

Exits with 1 if a guarantee was violated, and with 2 if a run could not be completed.
"""

import argparse
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import traceback
from multiprocessing.connection import wait
from pathlib import Path

from system_harness.arguments import executable, positive, seed_range

from . import report
from .checkers import check
from .plan import KINDS, make_plan
from .run import Run

PASSED, VIOLATED, INCOMPLETE = 0, 1, 2


def fault_kinds(text: str) -> list[str]:
    kinds = text.split(",")
    if unknown := set(kinds) - set(KINDS):
        raise argparse.ArgumentTypeError(f"unknown kinds {sorted(unknown)}; choose from {','.join(KINDS)}")
    return kinds


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test-long faults", description=__doc__)
    add = parser.add_argument
    add("--binary", type=executable, required=True, help="the tidemarkd to test")
    add("--seeds", type=seed_range, default="1-20", help="a seed or a range (default: %(default)s)")
    add("--nodes", type=int, choices=(3, 5), help="default: chosen by the seed")
    add("--faults", type=fault_kinds, default=",".join(KINDS), help="default: %(default)s")
    add(
        "--overlap", action=argparse.BooleanOptionalAction, default=True, help="2 to 4 faults per round, or 1"
    )
    add("--rounds", type=int, default=2, help="rounds of faults per run (default: %(default)s)")
    add("--jobs", type=positive, default=1, help="concurrent runs (default: %(default)s)")
    arguments = parser.parse_args()
    if arguments.rounds < 0:
        parser.error("--rounds must not be negative")
    if os.geteuid() != 0:
        parser.error("root is needed to create network namespaces")
    return arguments


def run_seed(arguments: argparse.Namespace, seed: int) -> None:
    """Runs in a process of its own, and exits with the run's status."""
    plan = make_plan(seed, arguments.nodes, arguments.faults, arguments.overlap, arguments.rounds)
    directory = Path(tempfile.mkdtemp(prefix=f"tidemark-faults-{seed}-"))
    try:
        run = Run(plan, arguments.binary, directory)
        run.execute()
        summary = report.summary(plan, run.history)
        violations = check(run.history)
    except (Exception, KeyboardInterrupt):  # noqa: BLE001 (an uncaught exception would exit with VIOLATED)
        print(f"seed {seed}: INCOMPLETE; kept {directory}\n{traceback.format_exc()}", flush=True)
        sys.exit(INCOMPLETE)
    if not violations:
        shutil.rmtree(directory)
        print(f"seed {seed}: ok: {summary}", flush=True)
        sys.exit(PASSED)
    report.save(directory, run.history, violations)
    flags = (
        f"--seeds {seed} --nodes {plan.nodes} --faults {','.join(arguments.faults)} "
        f"--{'' if arguments.overlap else 'no-'}overlap --rounds {arguments.rounds}"
    )
    lines = [f"seed {seed}: VIOLATED: {summary}", *report.details(run.history, violations)]
    print("\n".join([*lines, f"  kept {directory}; repeat with {flags}"]), flush=True)
    sys.exit(VIOLATED)


def main() -> int:
    arguments = parse_arguments()
    # The runs inherit this handler, so that they kill their nodes when they are terminated.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    context = multiprocessing.get_context("fork")
    runs = {seed: context.Process(target=run_seed, args=(arguments, seed)) for seed in arguments.seeds}
    try:
        for run in runs.values():
            while len(active := multiprocessing.active_children()) >= arguments.jobs:
                wait([process.sentinel for process in active])
            run.start()
        for run in runs.values():
            run.join()
    except KeyboardInterrupt:
        for process in multiprocessing.active_children():
            # After Ctrl-C the run is already stopping, and a second signal would interrupt its cleanup.
            process.join(1)
            process.terminate()
        return INCOMPLETE
    violated = [seed for seed, run in runs.items() if run.exitcode == VIOLATED]
    incomplete = [seed for seed, run in runs.items() if run.exitcode not in (PASSED, VIOLATED)]
    print(f"{len(runs)} runs; violated: {violated or 'none'}; incomplete: {incomplete or 'none'}")
    return VIOLATED if violated else INCOMPLETE if incomplete else PASSED


if __name__ == "__main__":
    sys.exit(main())
