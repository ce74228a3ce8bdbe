"""The results of all runs, and the report for one commit."""

import json
import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from .parts import Part


@dataclass(frozen=True)
class Run:
    part: str
    commit: str
    status: int
    seconds: int


class Journal:
    def __init__(self, directory: Path, commit: str, parts: list[Part], earlier: Sequence[str] = ()) -> None:
        """`earlier` has the other commits whose results count, newest first."""
        self.commit, self.parts, self.earlier = commit, parts, earlier
        self.path, self.logs = directory / "runs.json", directory / commit
        self.logs.mkdir(parents=True, exist_ok=True)
        self.runs = [Run(**run) for run in json.loads(self.path.read_text())] if self.path.exists() else []

    def record(self, part: Part, status: int, seconds: int) -> None:
        self.runs.append(Run(part.name, self.commit, status, seconds))
        partial = self.path.with_suffix(".partial")
        with partial.open("w") as file:
            print(json.dumps([asdict(run) for run in self.runs]), file=file, flush=True)
            os.fsync(file)
        partial.replace(self.path)
        (self.logs / "report.md").write_text(self.report())

    def runs_of(self, part: Part, commit: str) -> list[Run]:
        return [run for run in self.runs if (run.part, run.commit) == (part.name, commit)]

    def has_passed(self, part: Part) -> bool:
        runs = self.runs_of(part, self.commit)
        return bool(runs) and runs[-1].status in (0, part.slow_status)

    def last_runs(self, part: Part) -> list[Run]:
        """Returns the runs on this commit, or else those on the last commit that has any."""
        return next(filter(None, (self.runs_of(part, it) for it in [self.commit, *self.earlier])), [])

    def open_parts(self) -> list[str]:
        """Returns the parts that the report shows as failed or not run."""
        last = {part: [run.status for run in self.last_runs(part)[-1:]] for part in self.parts}
        return [part.name for part, status in last.items() if status not in ([0], [part.slow_status])]

    def next_log(self, part: Part) -> Path:
        return self.logs / f"{part.name}.{len(self.runs_of(part, self.commit)) + 1}.log"

    def result(self, part: Part) -> str:
        """Describes the last run. A pass does not hide earlier failures."""
        runs = self.last_runs(part)
        if not runs:
            return "not run"
        *earlier, last = runs
        passes = {0: "passed", part.slow_status: "passed, but missed a performance goal,"}
        text = f"{passes.get(last.status, 'FAILED')} in {last.seconds} s"
        if last.commit != self.commit:
            text += f" on {last.commit}"
        failures = sum(run.status not in passes for run in earlier)
        return f"{text}; earlier failures: {failures}" if failures else text

    def report(self) -> str:
        passed, open_parts = sum(map(self.has_passed, self.parts)), self.open_parts()
        rows = "".join(f"| {part.name} | {self.result(part)} | `{part.command}` |\n" for part in self.parts)
        return (
            f"# Release check of {self.commit}\n\n"
            f"{passed} of {len(self.parts)} parts have passed on this commit, and "
            f"{len(self.parts) - passed - len(open_parts)} on others. "
            f"Failed or not run: {', '.join(open_parts) or 'none'}.\n\n"
            f"| Part | Result | Command |\n|---|---|---|\n{rows}"
        )
