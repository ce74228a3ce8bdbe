"""Runs `tidemarkd backup`, `tidemarkd restore` and other commands, and interrupts them."""

import json
import subprocess
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import NamedTuple

from system_harness.waiting import TIMEOUT

from .changes import Journal
from .cluster import Row
from .model import FIELD_TYPES, Group, Point, Points, Scope, Value, Violation

# The latest run time of each command in seconds, which later sequences of this process inherit. It scales the
# delay of an interruption to the build and to the machine's load.
run_times: dict[str, float] = {}
FIRST_RUN_TIME = 0.05
# The share of the tools' runs that are interrupted.
INTERRUPTED = 0.35
# Relative to the sequence's directory. Its parent can vanish, as it does when a disk is not mounted.
REPOSITORY = "backups/repository"


class Interruption(NamedTuple):
    # The delay, as a fraction of the command's expected run time.
    fraction: float
    # Called instead of killing the tool, if set.
    kill_servers: Callable[[], None] | None


class Exit(NamedTuple):
    status: int
    stdout: str
    stderr: str
    was_interrupted: bool

    def expect(self, status: int) -> "Exit":
        if self.status != status:
            raise Violation(
                f"expected exit status {status}, found {self.status}:\n{self.stdout}{self.stderr}"
            )
        return self

    def expect_refusal(self, flag: str) -> None:
        if flag not in self.expect(1).stderr:
            raise Violation(f"the refusal does not name {flag}:\n{self.stdout}{self.stderr}")

    def lines(self, label: str) -> list[str]:
        """Returns the rest of each line that starts with `label:`."""
        lines = (self.stdout + self.stderr).splitlines()
        return [line.removeprefix(f"{label}: ") for line in lines if line.startswith(f"{label}: ")]


class Tools:
    def __init__(self, binary: Path, directory: Path, journal: Journal) -> None:
        self._binary = binary
        self._directory = directory
        self._journal = journal

    def run(self, command: str, flags: list[str], interruption: Interruption | None = None) -> Exit:
        """Runs a command, such as `backup prune`, on the sequence's repository."""
        return self.run_on(REPOSITORY, command, flags, interruption)

    def run_to_completion(self, command: str, flags: list[str], interruption: Interruption | None) -> Exit:
        """Runs an interrupted command again, unless it has reported success."""
        result = self.run(command, flags, interruption)
        if result.was_interrupted and result.status != 0:
            return self.run(command, flags)._replace(was_interrupted=True)
        return result

    def run_on(
        self, operand: str, command: str, flags: list[str], interruption: Interruption | None = None
    ) -> Exit:
        arguments = [*command.split(), *flags, operand]
        self._journal.actions.append(" ".join(["tidemarkd", *arguments]))
        begun = time.monotonic()
        with subprocess.Popen(
            [str(self._binary), *arguments],
            cwd=self._directory,
            env={"TMPDIR": str(self._directory)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                was_interrupted = interruption is not None and self._interrupt(process, command, interruption)
                stdout, stderr = process.communicate(timeout=TIMEOUT)
            except subprocess.TimeoutExpired:
                raise Violation(f"{command} did not finish within {TIMEOUT} s") from None
            finally:
                process.kill()
        seconds = time.monotonic() - begun
        outcome = f"  exit status {process.returncode} after {seconds:.2f} s"
        self._journal.actions.append(f"{outcome}\n{stdout}{stderr}".rstrip())
        if process.returncode == 0 and not was_interrupted and "-dry-run" not in flags:
            run_times[command] = seconds
        if process.returncode not in ((0, 1, -9) if was_interrupted else (0, 1)):
            raise Violation(f"{command} crashed with status {process.returncode}:\n{stderr}")
        return Exit(process.returncode, stdout, stderr, was_interrupted)

    def list_snapshots(self) -> list[Row]:
        rows: list[Row] = json.loads(self.run("backup list", ["-json"]).expect(0).stdout)
        return rows

    def read_file(self, path: Path, group: Group) -> Points:
        """Returns the values in an intact TSM file, including those that were deleted or overwritten."""
        points: Points = {}
        for line in self.run_on(str(path), "inspect dump", ["-values"]).expect(0).stdout.splitlines():
            series, rest = line.split(" ", 1)
            fields, nanoseconds = rest.rsplit(" ", 1)
            measurement, host = series.split(",host=")
            row = group.database, group.policy, measurement, host, int(nanoseconds) // 10**9
            for name, literal in (field.split("=") for field in fields.split(",")):
                points[Point(*row, name, FIELD_TYPES[name])] = parse_value(FIELD_TYPES[name], literal)
        return points

    def _interrupt(self, process: subprocess.Popen[str], command: str, interruption: Interruption) -> bool:
        """Returns whether the tool was still running after the delay."""
        delay = interruption.fraction * run_times.get(command, FIRST_RUN_TIME)
        time.sleep(delay)
        if process.poll() is not None:
            self._journal.counts[f"kills that came after the end of {command}"] += 1
            return False
        if interruption.kill_servers:
            self._journal.counts[f"kills of servers during {command}"] += 1
            interruption.kill_servers()
        else:
            self._journal.counts[f"kills of a running {command}"] += 1
            self._journal.actions.append(f"  kill -9 after {delay * 1000:.0f} ms")
            process.kill()
        return True


def random_interruption(random: Random, kill_servers: Callable[[], None] | None) -> Interruption | None:
    if random.random() >= INTERRUPTED:
        return None
    return Interruption(random.random(), kill_servers if random.random() < 0.25 else None)


def parse_value(kind: str, literal: str) -> Value:
    if kind == "float":
        return float(literal)
    value: Value = json.loads(literal.rstrip("iu"))
    return value


def scope_flags(scope: Scope) -> list[str]:
    values = {
        "-db": scope.database,
        "-rp": scope.policy,
        "-measurement": scope.measurement,
        "-start": scope.start and format_time(scope.start),
        "-end": scope.end and format_time(scope.end),
    }
    return [word for flag, value in values.items() if value for word in (flag, value)]


def format_time(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
