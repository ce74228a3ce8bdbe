"""Checks with a real Prometheus 3 that remote read returns what remote write stored.

A failed run keeps its directory, with the logs and the data of all servers.
"""

import argparse
import shutil
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from system_harness.arguments import executable

from . import large_reads, round_trip
from .report import Report

PARTS = {"round-trip": round_trip.run, "large-reads": large_reads.run}


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/test-long prometheus", description=__doc__)
    parser.add_argument("--binary", type=executable, required=True, help="tidemarkd")
    parser.add_argument("--prometheus", type=executable, required=True, help="Prometheus 3")
    parser.add_argument("--only", choices=PARTS, help="run one part")
    arguments = parser.parse_args()
    report, root = Report(), Path(tempfile.mkdtemp(prefix="tidemark-prometheus-"))
    report.log(f"running in {root}")
    for name in [arguments.only] if arguments.only else PARTS:
        with ExitStack() as stack:
            PARTS[name](report, stack, arguments.binary, arguments.prometheus, root)
    if report.failures:
        sys.exit(f"{report.failures} checks failed; see {root}")
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
