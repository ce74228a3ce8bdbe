"""Runs the long checks that have not passed on this commit, or the named ones, and prints a report.

Exits with 0 only if those pass, and the report shows no part as failed or not run.
"""

import argparse
import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

from .journal import Journal
from .parts import PARTS, divided, shortened
from .runner import run

# Settings that would make a part test something other than what the report says.
OVERRIDES = ("TIDEMARK_", "PROPTEST_", "QUERY", "QUERIES", "NODES", "COPIES", "DOWN")
INPUTS = ("TIDEMARK_CONFORMANCE", "TIDEMARK_OLD_BINARY")
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], text=True).rstrip()


def head() -> str:
    return git("rev-parse", "--short=8", "HEAD")


def commits_of_this_version() -> list[str]:
    first = git("log", "-1", "--format=%H", "-G^version = ", "--", "Cargo.toml")
    return git("rev-list", "--abbrev-commit", "--abbrev=8", "HEAD", "--not", f"{first}^@").split()


def check_commit(commit: str, untracked: str = "no") -> None:
    changes = git("status", "--short", f"--untracked-files={untracked}")
    if changes or head() != commit:
        sys.exit(f"the checkout differs from commit {commit}; commit all changes and run again\n{changes}")


def interrupt(number: int, _frame: object) -> None:
    # A second signal must not cut the cleanup short.
    for other in SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    print("stopping; to continue, run it again with the named parts that are left, if any", file=sys.stderr)
    sys.exit(128 + number)


def main() -> int:
    names = [part.name for part in PARTS]
    parser = argparse.ArgumentParser("scripts/test-release", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(names))
    parser.add_argument("--report", action="store_true", help="run nothing; needs a pass on this commit")
    parser.add_argument("--short", action="store_true", help="a rehearsal with fewer seeds and rounds")
    arguments = parser.parse_args()
    shares = [share for part in PARTS for share in divided(part)]
    parts = [shortened(part) for part in PARTS] if arguments.short else shares
    for name in set(arguments.parts) - {*names, *(part.name for part in parts)}:
        parser.error(f"unknown part {name}; see --help")
    directory = Path(os.environ["TARGET_DIR"]) / "release-check"
    # A short run has its own results, so that they never stand in for a full one.
    results = directory / "short" if arguments.short else directory
    journal = Journal(results, head(), parts, commits_of_this_version())
    unproven = [part for part in parts if not journal.has_passed(part)]
    check_commit(journal.commit, untracked="normal")
    if arguments.report:
        print(journal.report())
        return int(bool(journal.open_parts()) or unproven == parts)
    if os.geteuid() != 0 or not Path(os.environ.get("TIDEMARK_CONFORMANCE", ""), "run.py").is_file():
        sys.exit("the release check needs root, and TIDEMARK_CONFORMANCE; see docs/internals/testing.md")
    for name in [name for name in os.environ if name.startswith(OVERRIDES)]:
        value = os.environ.pop(name)
        if name in INPUTS and value:
            os.environ[name] = os.path.abspath(value)
    # The parts inherit the lock, since they outlive this process if it is killed.
    lock = os.open(directory, os.O_RDONLY)
    os.set_inheritable(lock, True)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"another release check, or a part of one, is still running; see `fuser -v {directory}`")
    for number in SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
    named = [part for part in parts if {part.name, part.name.partition(".")[0]} & set(arguments.parts)]
    wanted = named or unproven
    has_passed = run(wanted, journal, lambda: check_commit(journal.commit))
    print(f"\n{journal.report()}\nThe report and the logs are in {journal.logs}.")
    return int(not has_passed or bool(journal.open_parts()))


if __name__ == "__main__":
    sys.exit(main())
