"""The outcomes of the checks. A run continues after a failed check, so that it shows all failures."""

import time
from collections.abc import Iterator
from contextlib import contextmanager


class Violation(Exception):
    """Tidemark gave a wrong answer, or an error in place of an answer."""


def expect(condition: bool, problem: str) -> None:
    if not condition:
        raise Violation(problem)


class Report:
    def __init__(self) -> None:
        self.failures = 0
        self._start = time.monotonic()

    @contextmanager
    def check(self, name: str) -> Iterator[None]:
        try:
            yield
        except Violation as violation:
            self.failures += 1
            self.log(f"FAILED {name}: {violation}")
        else:
            self.log(f"ok     {name}")

    def log(self, text: str) -> None:
        print(f"{time.monotonic() - self._start:4.0f} s  {text}", flush=True)
