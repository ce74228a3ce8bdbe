"""Runs random sequences of writes, deletes, backups, prunes, kills, losses and restores against a model.

Exits with 1 if a sequence failed.
"""

import argparse
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import textwrap
import time
import traceback
from collections import Counter
from functools import partial
from pathlib import Path
from typing import NamedTuple

from system_harness.arguments import executable, positive, seed_range

from .model import Violation
from .sequence import Sequence

PROGRESS_INTERVAL = 100


class Outcome(NamedTuple):
    seed: int
    counts: Counter[str]
    # Empty if the sequence passed.
    failure: str


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m backup_tester", description=__doc__)
    add = parser.add_argument
    add("--binary", type=executable, required=True, help="the tidemarkd to test")
    add("--seeds", type=seed_range, default="1-20", help="a seed or a range (default: %(default)s)")
    add("--jobs", type=positive, default=4, help="concurrent sequences (default: %(default)s)")
    add("--port", type=int, default=26000, help="the lowest loopback port to use (default: %(default)s)")
    return parser.parse_args()


def run_seed(arguments: argparse.Namespace, seed: int) -> Outcome:
    directory = Path(tempfile.mkdtemp(prefix=f"tidemark-sequence-{seed}-"))
    sequence = Sequence(seed, arguments.binary, directory, arguments.port)
    try:
        sequence.run()
    except (Violation, TimeoutError) as error:
        reason = str(error)
    except Exception:  # noqa: BLE001 (the other seeds continue)
        reason = traceback.format_exc()
    else:
        shutil.rmtree(directory)
        return Outcome(seed, sequence.journal.counts, "")
    actions = sequence.journal.actions
    (directory / "steps").write_text("\n".join([*actions, reason, ""]))
    lines = [action.partition("\n")[0] for action in actions]
    lines += [reason, f"kept {directory}; its file `steps` includes the points and the tools' output"]
    return Outcome(seed, sequence.journal.counts, textwrap.indent("\n".join(lines), "  "))


def exit_on_signals() -> None:
    """Exits through the `finally` blocks, which kill the servers."""

    def stop(number: int, _frame: object) -> None:
        # After Ctrl-C the pool also terminates its workers, which must not interrupt their cleanup.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.exit(128 + number)

    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)


def main() -> int:
    arguments = parse_arguments()
    exit_on_signals()
    begun = time.monotonic()
    counts: Counter[str] = Counter()
    failed = []
    with multiprocessing.get_context("fork").Pool(arguments.jobs) as pool:
        for done, outcome in enumerate(pool.imap_unordered(partial(run_seed, arguments), arguments.seeds), 1):
            counts.update(outcome.counts)
            if outcome.failure:
                failed.append(outcome.seed)
                print(f"seed {outcome.seed}: FAILED\n{outcome.failure}", flush=True)
            if done % PROGRESS_INTERVAL == 0:
                print(f"{done} sequences after {time.monotonic() - begun:.0f} s", flush=True)
        pool.close()
        pool.join()
    for name, count in sorted(counts.items()):
        print(f"{count:7} {name}")
    cost = f"{time.monotonic() - begun:.0f} s and {sum(os.times()[:4]):.0f} CPU s"
    print(f"{len(arguments.seeds)} sequences in {cost}; failed: {sorted(failed) or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
