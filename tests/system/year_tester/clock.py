"""The servers' time, in seconds. Their monotonic clocks also advance, so timers expire."""

import ctypes
import mmap
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from system_harness.waiting import NotYet, Result, retry

HOUR = 3600
DAY = 24 * HOUR

# While the tester waits, the servers' time passes up to 20 times as fast.
POLL_INTERVAL, POLL_STEP = 0.01, 0.2
TIMEOUT = 40


class Clock:
    def __init__(self, root: Path) -> None:
        library, offset = root / "clock.so", root / "offset"
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-O", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        offset.write_bytes(bytes(8))
        with offset.open("r+b") as file:
            self._offset_ns = ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 8))
        self.wrapper = ["env", f"LD_PRELOAD={library}", f"CLOCK_OFFSET_FILE={offset}"]

    def now(self) -> float:
        return time.time() + self._offset_ns.value / 1e9

    def advance(self, seconds: float) -> None:
        assert seconds >= 0
        self._offset_ns.value += int(seconds * 1e9)

    def until(self, attempt: Callable[[], Result]) -> Result:
        """Lets time pass while `attempt` raises `NotYet`."""

        def attempt_or_advance() -> Result:
            try:
                return attempt()
            except NotYet:
                self.advance(POLL_STEP)
                raise

        return retry(attempt_or_advance, TIMEOUT, POLL_INTERVAL)
