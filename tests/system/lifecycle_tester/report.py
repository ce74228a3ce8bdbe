"""The findings of a run. Correctness failures are separate from goals, which depend on the machine."""

import threading
import time
from collections import Counter

# The failures that are printed for each step and kind.
EXAMPLES_MAX = 3


def log(text: str) -> None:
    """Prints a line with the time in UTC, like the logs of the nodes."""
    print(f"{time.strftime('%H:%M:%S', time.gmtime())} {text}", flush=True)


class Report:
    def __init__(self) -> None:
        self.failures: Counter[str] = Counter()
        self.missed_goals: list[str] = []
        self._met_goals: list[str] = []
        self._counts: Counter[str] = Counter()
        self._step = ""
        self._lock = threading.Lock()

    def begin(self, step: str) -> None:
        self._step = step
        log(f"== {step}")

    def count(self, name: str, amount: int = 1) -> None:
        with self._lock:
            self._counts[name] += amount

    def fail(self, kind: str, details: str) -> None:
        with self._lock:
            key = f"{self._step}: {kind}"
            self.failures[key] += 1
            if self.failures[key] <= EXAMPLES_MAX:
                log(f"FAILURE: {kind}: {details}")

    def goal(self, is_met: bool, figures: str) -> None:
        (self._met_goals if is_met else self.missed_goals).append(f"{self._step}: {figures}")
        log(f"{'met' if is_met else 'MISSED'}: {figures}")

    def print_summary(self) -> None:
        for title, lines in [
            ("Load", [f"{name}: {count}" for name, count in sorted(self._counts.items())]),
            ("Goals met", self._met_goals),
            ("Goals missed", self.missed_goals),
            ("Correctness failures", [f"{name}: {count}" for name, count in self.failures.items()]),
        ]:
            if self._met_goals or self.missed_goals or not title.startswith("Goals"):
                print(f"\n{title}:", *(lines or ["none"]), sep="\n  ")
