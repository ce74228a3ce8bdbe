"""A container for the tests.

If CONTAINER_ROOT names the image's root, runc runs the commands there. Otherwise they run on this machine,
from a copy of the scripts whose paths lead into a temporary directory.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path

from system_harness.client import Client, query_path
from system_harness.ports import reserve_ports
from system_harness.waiting import NotYet, retry, wait_for

from . import runc
from .runc import ROOT

PACKAGING = Path(__file__).resolve().parents[3] / "scripts" / "packaging"
VOLUMES = ["/var/lib/tidemark", "/var/lib/influxdb", "/etc/influxdb", "/docker-entrypoint-initdb.d"]
DATA, INFLUXDB, CONFIG, INIT = VOLUMES
TIMEOUT_SECONDS, POLL_SECONDS = 60, 0.02
FIRST_PORT = 22000
ADMIN = {
    "INFLUXDB_HTTP_AUTH_ENABLED": "true",
    "INFLUXDB_ADMIN_USER": "admin",
    "INFLUXDB_ADMIN_PASSWORD": "secret",
}


class Container:
    process: subprocess.Popen[bytes]

    def __init__(self, test: unittest.TestCase, **variables: str) -> None:
        reservation, (self.port, rpc_port) = reserve_ports(FIRST_PORT, 2)
        test.addCleanup(reservation.close)
        self.dir = tempfile.mkdtemp()
        test.addCleanup(shutil.rmtree, self.dir)
        test.addCleanup(self.kill)
        self.name = Path(self.dir).name
        self.user = runc.image()["User"] if ROOT else ""
        self.network: Path | None = None
        self.variables = {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "INFLUXDB_HTTP_BIND_ADDRESS": f"127.0.0.1:{self.port}",
            "INFLUXDB_BIND_ADDRESS": f"127.0.0.1:{rpc_port}",
            "TIDEMARK_ENGINE_CORES": "1",
            "TIDEMARK_ENGINE_MEMORY": "256m",
            **variables,
        }
        self.mount(DATA)
        if ROOT:
            self.write("/etc/hosts", "127.0.0.1 localhost\n")
        else:
            self._install_scripts()

    def _install_scripts(self) -> None:
        for script in (PACKAGING / "container").iterdir():
            self.write(f"/{script.name}", script.read_text()).chmod(0o755)
        self.path("/init-influxdb.sh").symlink_to("entrypoint.sh")
        self.write("/.tidemark/tidemark.conf", (PACKAGING / "tidemark.conf").read_text())
        self.write("/bin/mountpoint", '#!/bin/sh\ntest -d "$2"\n').chmod(0o755)
        self.path("/tidemarkd").symlink_to(f"{os.environ['CONTAINER_BINARIES']}/tidemarkd")
        for name in ["influxd", "tidemarkd"]:
            self.path(f"/bin/{name}").symlink_to("../entrypoint.sh")
        path = f"{self.dir}/bin:{os.environ['CONTAINER_BINARIES']}:{os.environ['PATH']}"
        self.variables.update(HOME=self.dir, PATH=path)

    def localize(self, text: str) -> str:
        if not ROOT:
            for path in [*VOLUMES, "/entrypoint.sh", "/init-influxdb.sh", "/proc/1/cmdline"]:
                text = text.replace(path, self.dir + path)
        return text

    def path(self, path: str) -> Path:
        return Path(self.dir + path)

    def mount(self, path: str) -> None:
        """Adds an empty volume, which inherits the owner and mode of its mount point."""
        self.path(path).mkdir(parents=True)
        if ROOT:
            status = os.stat(ROOT + path)
            os.chown(self.path(path), status.st_uid, status.st_gid)
            self.path(path).chmod(status.st_mode)

    def write(self, path: str, text: str, encoding: str = "utf-8") -> Path:
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(self.localize(text).encode(encoding))
        return file

    def start(self, *arguments: str) -> None:
        if ROOT:
            words = [*runc.image()["Entrypoint"], *(arguments or runc.image()["Cmd"])]
            mounts = {path: self.path(path) for path in [*VOLUMES, "/etc/hosts"] if self.path(path).exists()}
            spec = runc.spec(words, self.variables, self.user, mounts, self.network)
            self.write("/config.json", json.dumps(spec))
            self.path("/pid").unlink(missing_ok=True)
            words = runc.command("run", "--bundle", self.dir, "--pid-file", f"{self.dir}/pid", self.name)
        else:
            words = ["/entrypoint.sh", *(arguments or ["tidemarkd"])]
            self.write("/proc/1/cmdline", "\0".join(words))
        with self.path("/log").open("wb") as log:
            self.process = subprocess.Popen(
                [self.localize(word) for word in words],
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def log(self) -> str:
        return self.path("/log").read_text()

    def expect_exit(self, status: int, message: str = "") -> None:
        actual = self.process.wait(TIMEOUT_SECONDS)
        assert actual == status and self.localize(message) in self.log(), f"status {actual}:\n{self.log()}"

    def run(self, *arguments: str, status: int = 0, message: str = "") -> None:
        self.start(*arguments)
        self.expect_exit(status, message)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        def attempt() -> None:
            if not condition():
                assert self.process.poll() is None, self.log()
                raise NotYet(self.log())

        retry(attempt, TIMEOUT_SECONDS, POLL_SECONDS)

    def wait_for_log(self, text: str) -> None:
        self.wait_until(lambda: text in self.log())

    def serve(self, *arguments: str) -> None:
        """Starts the container, and waits until a healthy server has replaced the entry point."""
        self.start(*arguments)
        self.wait_for_log("the data directory is")
        self.wait_until(lambda: Path(f"/proc/{self.pid()}/comm").read_text() == "tidemarkd\n")
        self.wait_until(self.is_healthy)

    def pid(self) -> int:
        """Returns the id of the container's first process."""
        if not ROOT:
            return self.process.pid
        wait_for("runc to start", self.path("/pid").exists, TIMEOUT_SECONDS, POLL_SECONDS)
        return int(self.path("/pid").read_text())

    def processes(self) -> list[int]:
        """Returns the live processes in the session. In the image that is only runc, which exits last."""
        found = []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.getsid(int(pid)) == self.process.pid:
                    state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
                    if state != "Z":
                        found.append(int(pid))
        return found

    def execute(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs another command in the running container. Its errors are part of its output."""
        command = runc.command("exec", self.name, *words) if ROOT else list(words)
        return subprocess.run(
            command,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    def is_healthy(self) -> bool:
        words = runc.image()["Healthcheck"]["Test"][1:] if ROOT else [f"{self.dir}/healthcheck.sh"]
        return self.execute(*words).returncode == 0

    def stop(self, status: int = 0) -> None:
        os.kill(self.pid(), signal.SIGTERM)
        self.expect_exit(status)
        wait_for("all processes to exit", lambda: not self.processes(), TIMEOUT_SECONDS, POLL_SECONDS)

    def kill(self) -> None:
        if hasattr(self, "process"):
            if ROOT:
                subprocess.run(runc.command("delete", "--force", self.name), capture_output=True, check=False)
            while processes := self.processes():
                for pid in processes:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            self.process.wait()

    def query(self, statement: str, user: str = "admin", password: str = "secret") -> str:
        client = Client(f"127.0.0.1:{self.port}", TIMEOUT_SECONDS)
        return client.request("POST", query_path(statement, u=user, p=password))[1]
