"""The processes of a run. All listen on loopback, and end when the run's `ExitStack` closes."""

import json
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urlencode

from system_harness.client import (
    Client,
    NoResponse,
    first_result,
    metric_values,
    named_rows,
    query_path,
)
from system_harness.ports import reserve_ports
from system_harness.server import Server
from system_harness.waiting import NotYet, retry

from .report import Violation, expect

FIRST_PORT = 28_400

# Without hints, only a repair can update a replica that missed writes.
SETTINGS = """\
cache-snapshot-write-cold-duration = "{cold}"
compact-full-write-cold-duration = "{cold}"
[engine]
cores = 1
memory = "256m"
[hinted-handoff]
max-size = 0
[monitor]
store-enabled = false
"""

Json = dict[str, Any]


def two_ports(stack: ExitStack) -> range:
    reservation, ports = reserve_ports(FIRST_PORT, 2)
    stack.enter_context(reservation)
    return ports


def serve(stack: ExitStack, handler: type[BaseHTTPRequestHandler]) -> str:
    """Serves HTTP in threads of this process, and returns the address."""
    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
    Thread(target=server.serve_forever).start()
    stack.callback(server.shutdown)
    return f"127.0.0.1:{server.server_port}"


def get_when_ready(client: Client, path: str) -> str:
    try:
        status, text = client.request("GET", path)
    except NoResponse as error:
        raise NotYet(f"{path}: {error}") from None
    if status >= 300:
        raise NotYet(f"{path}: status {status}: {text}")
    return text


class Node(Server):
    def __init__(self, stack: ExitStack, binary: Path, root: Path, join: str = "") -> None:
        http_port, rpc_port = two_ports(stack)
        super().__init__(root, http_port, rpc_port)
        self._binary, self._join, self._client = binary, join, Client(self.address)
        stack.callback(self.kill)

    def start(self, *, compacts: bool = False) -> None:
        """Returns once the node is ready."""
        self.write_config(self._join, SETTINGS.format(cold="100ms" if compacts else "1h"))
        self.spawn(self._binary)

        def check_ready() -> None:
            expect(self.is_running(), f"{self.root.name} has exited: {self.last_line()}")
            get_when_ready(self._client, "/ready")

        retry(check_ready)

    def stop(self) -> None:
        """Shuts the node down, which writes its caches to TSM files."""
        self.send(signal.SIGTERM)
        expect(self.wait() == 0, f"{self.root.name} failed to stop: {self.last_line()}")

    def lose_data(self) -> None:
        self.kill()
        shutil.rmtree(self.root / "data")

    def result(self, statement: str, database: str = "") -> Json:
        """Retries while the node is overloaded or warns that the result may be incomplete."""

        def attempt() -> Json:
            status, text = self._client.request("POST", query_path(statement, db=database, epoch="ms"))
            result = first_result(text)
            if status == 503 or any("one replica" not in it["text"] for it in result.pop("messages", [])):
                raise NotYet(f"{statement}: {text[:500]}")
            expect("error" not in result, f"{statement}: {text}")
            return result

        return retry(attempt)

    def rows(self, statement: str, database: str = "") -> list[Json]:
        return named_rows(self.result(statement, database))

    def write(self, database: str, lines: str) -> None:
        def attempt() -> None:
            status, text = self._client.request("POST", f"/write?db={database}&precision=ms", lines)
            if status != 204:
                raise (NotYet if status == 503 else Violation)(f"a write got status {status}: {text}")

        retry(attempt)

    def metric(self, name: str) -> int:
        return sum(metric_values(get_when_ready(self._client, "/metrics"), name))

    def run_tool(self, command: str, *arguments: str | Path) -> None:
        program = [self._binary, *command.split(), "-host", self.address, *arguments]
        done = subprocess.run(program, env={}, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise NotYet(f"tidemarkd {command} exited with {done.returncode}: {done.stdout}{done.stderr}")

    def wait_until_replicated(self) -> None:
        retry(lambda: self.run_tool("cluster status"))


class Prometheus:
    def __init__(self, stack: ExitStack, binary: Path, root: Path, config: Json) -> None:
        root.mkdir()
        address = f"127.0.0.1:{two_ports(stack).start}"
        self._client, self._config, self._config_path = Client(address), config, root / "prometheus.yml"
        # JSON is valid YAML.
        self._config_path.write_text(json.dumps(config))
        command = [
            str(binary),
            f"--config.file={self._config_path}",
            f"--storage.tsdb.path={root / 'data'}",
            f"--web.listen-address={address}",
            "--web.enable-lifecycle",
            "--enable-feature=native-histograms",
            "--scrape.discovery-reload-interval=100ms",
        ]
        with (root / "log").open("wb") as log:
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log, env={}))
        stack.callback(process.kill)

        def check_ready() -> None:
            if process.poll() is not None:
                raise RuntimeError(f"Prometheus has exited:\n{(root / 'log').read_text()[-1000:]}")
            get_when_ready(self._client, "/-/ready")

        retry(check_ready)

    def read_from(self, address: str, database: str) -> None:
        remote = {"url": f"http://{address}/api/v1/prom/read?db={database}", "read_recent": True}
        self._config_path.write_text(json.dumps(self._config | {"remote_read": [remote]}))
        status, text = self._client.request("POST", "/-/reload")
        if status != 200:
            raise RuntimeError(f"Prometheus refused its configuration: {text}")

    def response(self, expression: str, **times: float) -> Json:
        """Evaluates at `time`, or from `start` to `end` by `step`, in seconds. The default is now."""
        path = "/api/v1/query_range" if "step" in times else "/api/v1/query"
        _, text = self._client.request("GET", f"{path}?{urlencode({'query': expression, **times})}")
        return dict(json.loads(text))

    def query(self, expression: str, **times: float) -> list[Json]:
        """Like `response`, but returns the series. A warning is a failure: it may stand for lost data."""
        response = self.response(expression, **times)
        expect(not failure(response), f"{expression}: {failure(response)}")
        return list(response["data"]["result"])

    def metric(self, name: str, label: str) -> float:
        """Returns the sum of Prometheus's own series `prometheus_{name}` that have `label`."""
        text = get_when_ready(self._client, "/metrics")
        values = re.findall(rf"^prometheus_{name}{{.*{label}.*}} (\S+)$", text, re.MULTILINE)
        return sum(map(float, values))


def failure(response: Json) -> str:
    """Returns the error or the warnings of a response from Prometheus, or an empty string."""
    return str(response.get("error") or "; ".join(response.get("warnings", [])))
