"""Runs parts in their lanes, and records those that run to their end."""

import os
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress

from .journal import Journal
from .parts import Lane, Part

# The time that an interrupted part gets to stop its servers and unmount its file systems.
CLEANUP_SECONDS = 20


class Job:
    def __init__(self, part: Part, journal: Journal) -> None:
        self.part, self.log, self.begun = part, journal.next_log(part), time.monotonic()
        command = ["nice", "-n", str(part.lane.value), "bash", "-c", part.command]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0, close_fds=False
            )

    def has_ended(self) -> bool:
        if time.monotonic() - self.begun > self.part.hours_max * 3600:
            self.process.terminate()
        return self.process.poll() is not None

    def stop(self) -> None:
        """Ends every process that the part has left."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGINT)
            deadline = time.monotonic() + CLEANUP_SECONDS
            while time.monotonic() < deadline:
                time.sleep(0.05)
                self.process.poll()
                os.killpg(self.process.pid, 0)
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


def run(wanted: list[Part], journal: Journal, check_commit: Callable[[], None]) -> bool:
    """Returns whether all parts pass. The builds that they need always run, since their files may differ."""
    names = {name for part in wanted for name in (part.name, part.needs)}
    waiting = [part for part in journal.parts if part.name in names]
    jobs: dict[Lane, Job] = {}
    passed: set[str | None] = {None}
    try:
        while True:
            for part in list(waiting):
                if part.lane not in jobs and part.needs in passed:
                    waiting.remove(part)
                    jobs[part.lane] = Job(part, journal)
                    print(f"{part.name}: started, see {jobs[part.lane].log}", flush=True)
            if not jobs:
                return names <= passed
            time.sleep(0.05)
            for job in [job for job in jobs.values() if job.has_ended()]:
                check_commit()
                journal.record(job.part, job.process.returncode, round(time.monotonic() - job.begun))
                print(f"{job.part.name}: {journal.result(job.part)}", flush=True)
                if journal.has_passed(job.part):
                    passed.add(job.part.name)
                jobs.pop(job.part.lane).stop()
    finally:
        for job in jobs.values():
            job.stop()
