"""A server, its requests and its resource use."""

import os
import re
import signal
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from system_harness.client import Client, NoResponse, first_result, named_rows
from system_harness.server import Server
from system_harness.waiting import NotYet

MIB = 1 << 20


class Violation(Exception):
    """A check failed."""


class Node(Server):
    def __init__(self, program: list[str], root: Path, port: int) -> None:
        super().__init__(root, port, port + 1)
        self.name, self.port = root.name, port
        self._program = program

    def start(self) -> None:
        self.spawn(*self._program)

    def stop(self) -> None:
        self.send(signal.SIGTERM)
        if status := self.wait():
            raise Violation(f"{self.name} shut down with status {status}: {self.last_line()}")

    def check_running(self) -> None:
        if not self.is_running():
            raise Violation(f"{self.name} exited with status {self.wait()}: {self.last_line()}")

    def request(self, path: str, body: str | None = None) -> str:
        self.check_running()
        try:
            status, text = Client(self.address).request("GET" if body is None else "POST", path, body)
        except NoResponse as error:
            raise NotYet(f"{self.name}: {path}: {error}") from None
        if status >= 300:
            failure = NotYet if status == 503 else Violation
            raise failure(f"{self.name}: {path}: status {status}: {text}")
        return text

    def query(self, statement: str) -> list[dict[str, Any]]:
        """Returns the rows. Raises `NotYet` if they may be incomplete."""
        result = first_result(self.request("/query", urlencode({"q": statement, "db": "db", "epoch": "s"})))
        if "error" in result:
            raise Violation(f"{self.name}: {statement}: {result['error']}")
        if any(message["level"] == "warning" for message in result.get("messages", [])):
            raise NotYet(f"{self.name}: {statement}: {result['messages']}")
        return named_rows(result)

    def metrics(self) -> dict[str, int]:
        """Returns the integer metrics without their prefix, summed over all labels."""
        sums: Counter[str] = Counter()
        for name, value in re.findall(r"\ntidemark_(\w+)\S* (\d+)(?=\n)", self.request("/metrics")):
            sums[name] += int(value)
        return dict(sums)

    def descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def files(self) -> int:
        return sum(len(directories) + len(files) for _, directories, files in os.walk(self.root))

    def peak_resident_bytes(self) -> int:
        self.check_running()
        return int(Path(f"/proc/{self.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10
