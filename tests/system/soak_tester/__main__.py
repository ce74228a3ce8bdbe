"""Runs one server under clients that disconnect at random, in rounds of half a minute.

Fails if a request of a patient client stalls or gets a wrong answer, if a connection or a request's memory
outlives its round, or if descriptors or memory grow from round to round.
"""

import argparse
import os
import re
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from system_harness.arguments import executable, positive
from system_harness.client import Client, NoResponse, metric_values
from system_harness.ports import reserve_ports
from system_harness.server import Server
from system_harness.waiting import NotYet, retry

from .clients import (
    ARCHIVED_POINTS,
    Violation,
    abandon_requests,
    expect,
    write_and_verify,
)

FIRST_PORT = 29_700
ROUND_SECONDS = 30
PATIENT_CLIENTS = 3
RUDE_CLIENTS = 6
# These hold nothing between requests.
TRANSIENT_POOLS = ("query_pool_bytes", "body_pool_bytes")
# Caches and the history of metrics fill slowly, and the number of WAL segments varies.
GROWTH_KIB_MAX = 8 << 10
EXTRA_DESCRIPTORS_MAX = 8


class Usage(NamedTuple):
    sockets: int
    descriptors: int
    memory_kib: int


class SoakedServer(Server):
    def process_environment(self) -> dict[str, str]:
        # Freed memory must not look like a leak.
        return {"MIMALLOC_PURGE_DELAY": "0"}

    def usage(self) -> Usage:
        try:
            targets = [os.readlink(link) for link in Path(f"/proc/{self.pid}/fd").iterdir()]
        except FileNotFoundError as error:
            raise NotYet("a descriptor was closed while it was listed") from error
        memory_kib = int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{self.pid}/status").read_text())[0])
        return Usage(sum(target.startswith("socket:") for target in targets), len(targets), memory_kib)

    def usage_at_rest(self, sockets_max: int) -> Usage:
        """Raises `NotYet` while anything of the round is left."""
        usage = self.usage()
        metrics = expect(Client(self.address), "GET", "/metrics", None, 200)
        pools = {pool: sum(metric_values(metrics, pool)) for pool in TRANSIENT_POOLS}
        if usage.sockets > sockets_max or any(pools.values()):
            raise NotYet(f"{usage}, {pools}")
        return usage


def execute(server: Server, statement: str) -> None:
    if "error" in (text := expect(Client(server.address), "POST", "/query", f"q={statement}", 200)):
        raise Violation(f"{statement}: {text}")


def start(server: Server, binary: Path, io: str) -> None:
    server.write_config("", f'query-log-enabled = false\n[engine]\ncores = 2\nmemory = "1g"\nio = "{io}"\n')
    server.spawn(binary)

    def create_archive() -> None:
        try:
            execute(server, "CREATE DATABASE archive")
        except NoResponse as error:
            raise NotYet(server.last_line()) from error

    retry(create_archive)
    lines = "".join(f'm,host=h{at % 100} v={at},text="{at:0100}" {at}\n' for at in range(ARCHIVED_POINTS))
    expect(Client(server.address), "POST", "/write?db=archive", lines, 204)


def run_round(server: Server, seed: str) -> str:
    execute(server, "CREATE DATABASE live")
    address, until = server.address, time.monotonic() + ROUND_SECONDS
    with ThreadPoolExecutor(PATIENT_CLIENTS + RUDE_CLIENTS) as threads:
        patient = [threads.submit(write_and_verify, address, name, until) for name in range(PATIENT_CLIENTS)]
        rude = [threads.submit(abandon_requests, address, f"{seed}/{n}", until) for n in range(RUDE_CLIENTS)]
    requests, seconds = zip(*(client.result() for client in patient), strict=True)
    execute(server, "DROP DATABASE live")
    abandoned = sum(client.result() for client in rude)
    return f"{sum(requests)} requests, the slowest in {max(seconds):.2f} s; {abandoned} abandoned connections"


def soak(server: SoakedServer, rounds: int, seed: int) -> None:
    # The last connection of the setup may still be open.
    time.sleep(1)
    sockets = retry(server.usage).sockets
    history: list[Usage] = []
    for number in range(1, rounds + 1):
        summary = run_round(server, f"{seed}/{number}")
        history.append(retry(lambda: server.usage_at_rest(sockets), interval=0.5))
        print(f"round {number}: {summary}; {history[-1]}", flush=True)
    # A leak raises even the lowest figures of the last third.
    third = max(rounds // 3, 1)
    first, last = history[:third], history[-third:]
    if min(it.descriptors for it in last) > max(it.descriptors for it in first) + EXTRA_DESCRIPTORS_MAX:
        raise Violation("the number of descriptors has grown")
    if min(it.memory_kib for it in last) > max(it.memory_kib for it in first) + GROWTH_KIB_MAX:
        raise Violation("the memory has grown")
    server.send(signal.SIGTERM)
    if (status := server.wait()) != 0:
        raise Violation(f"the server exited with {status}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/test-long soak", description=__doc__)
    parser.add_argument("--binary", type=executable, required=True)
    parser.add_argument("--minutes", type=positive, default=30)
    parser.add_argument("--io", choices=["io_uring", "epoll"], default="io_uring")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    reservation, ports = reserve_ports(FIRST_PORT, 2)
    with reservation, tempfile.TemporaryDirectory() as directory:
        server = SoakedServer(Path(directory) / "server", ports[0], ports[1])
        try:
            start(server, options.binary, options.io)
            soak(server, options.minutes * 60 // ROUND_SECONDS, options.seed)
        except (Violation, NoResponse, OSError) as error:
            sys.exit(f"FAILED: {error!r}\n{server.output()[-4000:]}")
        finally:
            server.kill()
    print("passed")


if __name__ == "__main__":
    main()
