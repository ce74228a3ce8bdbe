"""Runs either server with its defaults for a machine, in a cgroup with that machine's memory."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from system_harness.cgroup import memory_limit
from system_harness.client import Client, NoResponse
from system_harness.ports import reserve_ports
from system_harness.server import Server
from system_harness.waiting import NotYet, retry

FIRST_PORT = 26000
# By default, the budget is half of the memory, and there are only as many cores as get 64 MiB of it.
MEBIBYTES_PER_CORE = 128


@dataclass(frozen=True)
class Machine:
    mebibytes: int
    cpus: int

    @property
    def cores(self) -> int:
        """The number of cores that Tidemark chooses on this machine."""
        return min(self.cpus, self.mebibytes // MEBIBYTES_PER_CORE)


class Tidemark(Server):
    def configure(self, machine: Machine) -> None:
        self.write_config("", f'[engine]\ncores = {machine.cores}\npin-cores = "never"\n')


class InfluxDB(Server):
    def configure(self, machine: Machine) -> None:
        self._cpus = machine.cpus
        data = f'wal-dir = "{self.root}/wal"\nquery-log-enabled = false\n'
        services = "[monitor]\nstore-enabled = false\n[ifql]\nenabled = false\n"
        self.write_config("", data + services, "reporting-disabled = true\n")

    def process_environment(self) -> dict[str, str]:
        return {"GOMAXPROCS": str(self._cpus)}


def ping(server: Server) -> None:
    if not server.is_running():
        raise OSError(f"the server exited with status {server.wait()}: {server.last_line()}")
    try:
        status, _ = Client(server.address).request("GET", "/ping")
    except NoResponse as error:
        raise NotYet(error) from None
    if status != 204:
        raise NotYet(status)


def peak_mebibytes(server: Server) -> int:
    return int(Path(f"/proc/{server.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) >> 10


@contextmanager
def running(kind: type[Tidemark | InfluxDB], binary: Path, machine: Machine) -> Iterator[Server]:
    reservation, ports = reserve_ports(FIRST_PORT, 2)
    directory = tempfile.TemporaryDirectory(prefix="tidemark-large-")
    with reservation, directory as root, memory_limit(machine.mebibytes << 20) as wrapper:
        server = kind(Path(root), ports[0], ports[1], exist_ok=True)
        server.configure(machine)
        try:
            server.spawn(*wrapper, binary)
            retry(lambda: ping(server))
            yield server
        finally:
            server.kill()
