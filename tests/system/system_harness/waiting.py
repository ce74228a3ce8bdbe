"""Polling with a deadline, after which `TimeoutError` is raised. All times are in seconds."""

import time
from collections.abc import Callable
from typing import TypeVar

# Generous, because many servers share few CPUs.
TIMEOUT = 120
RETRY_INTERVAL_MAX = 0.25

Result = TypeVar("Result")


class NotYet(Exception):
    """A temporary failure, such as a 503 from a node that has just started."""


def retry(attempt: Callable[[], Result], timeout: float = TIMEOUT, interval: float | None = None) -> Result:
    """Repeats `attempt` while it raises `NotYet`. Backs off, unless `interval` is set."""
    deadline, backoff = time.monotonic() + timeout, 0.005
    while True:
        try:
            return attempt()
        except NotYet as reason:
            if time.monotonic() > deadline:
                raise TimeoutError(f"still after {timeout} s: {reason}") from None
        time.sleep(backoff if interval is None else interval)
        backoff = min(backoff * 1.5, RETRY_INTERVAL_MAX)


def wait_for(what: str, condition: Callable[[], bool], timeout: float, interval: float) -> None:
    def attempt() -> None:
        if not condition():
            raise NotYet(f"waiting for {what}")

    retry(attempt, timeout, interval)
