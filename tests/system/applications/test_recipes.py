"""Runs each configuration on the applications page against three nodes of TIDEMARK_BINARY.

Only the addresses are changed, to loopback.
"""

import json
import os
import re
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from system_harness.client import (
    Client,
    NoResponse,
    first_result,
    named_rows,
    query_path,
)
from system_harness.ports import reserve_ports
from system_harness.server import Server
from system_harness.waiting import TIMEOUT, wait_for

PAGE = Path(__file__).parents[3] / "docs/applications.md"
LOGIN = "&u=alice&p=secret"
ENVIRONMENT = ["TIDEMARK_HTTP_AUTH_ENABLED=true", "TIDEMARK_HTTP_SHUTDOWN_DRAIN_PERIOD=5s"]
SETTINGS = """\
[engine]
cores = 1
memory = "512m"
[nodes]
shared-secret = "the-secret-of-a-temporary-test-cluster"
"""


def wait(what: str, condition: Callable[[], bool]) -> None:
    wait_for(what, condition, TIMEOUT, 0.2)


def wait_for_success(address: str, path: str) -> None:
    def succeeds() -> bool:
        try:
            return Client(address).request("GET", path)[0] == 200
        except NoResponse:
            return False

    wait(address + path, succeeds)


class Recipes(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        reservation, ports = reserve_ports(24000, 7)
        self.enterContext(reservation)
        self.address = f"127.0.0.1:{ports[0]}"
        self.nodes = [Server(self.root / f"db{at}", ports[at], ports[3 + at]) for at in (1, 2, 3)]
        for node in self.nodes:
            node.write_config(",".join(it.rpc_address for it in self.nodes), SETTINGS)
            node.spawn("/usr/bin/env", *ENVIRONMENT, os.environ["TIDEMARK_BINARY"])
            self.addCleanup(node.kill)
        for node in self.nodes:
            wait_for_success(node.address, "/ready")
        self.query(self.nodes[0].address, "CREATE USER alice WITH PASSWORD 'secret' WITH ALL PRIVILEGES")
        self.query(self.nodes[0].address, "CREATE DATABASE metrics WITH REPLICATION 3")

    def query(self, address: str, statement: str) -> list[dict[str, Any]]:
        result = first_result(Client(address).request("POST", query_path(statement, db="metrics") + LOGIN)[1])
        self.assertNotIn("error", result)
        return named_rows(result)

    def recipe(self, language: str) -> str:
        (text,) = re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(), re.DOTALL)
        for node in self.nodes:
            text = text.replace(f"{node.root.name}:8086", node.address)
        text = re.sub(r"(bind|listen) :?8086", rf"\1 {self.address}", text)
        self.assertNotRegex(text, r"\b8086\b")
        return str(text)

    def start(self, command: list[str], config: str, ready_path: str) -> subprocess.Popen[bytes]:
        """Runs `command` with the path of `config` as its last argument."""
        (self.root / "config").write_text(config)
        process = self.enterContext(subprocess.Popen([*command, self.root / "config"], cwd=self.root))
        self.addCleanup(process.kill)
        wait_for_success(self.address, ready_path)
        return process

    def check_proxy(self) -> None:
        client, write = Client(self.address), f"/write?db=metrics&consistency=quorum{LOGIN}"
        # This exceeds nginx's default limit of 1 MiB.
        lines = "".join(f'large v="{"x" * 1000}" {at}\n' for at in range(2000))
        self.assertEqual(client.request("POST", write.replace("quorum", "all"), lines), (204, ""))
        select = query_path("SELECT v FROM large", db="metrics", chunked="true", chunk_size="100")
        chunks = client.request("GET", select + LOGIN)[1].splitlines()
        self.assertEqual(sum(len(named_rows(first_result(chunk))) for chunk in chunks), 2000)
        self.assertEqual(client.request("GET", "/debug/vars")[0], 401)

        # The protection against cross-site requests needs the browser's `Host`.
        with closing(HTTPConnection(self.address, timeout=TIMEOUT)) as browser:
            headers = {"Origin": f"http://{self.address}", "Authorization": "Basic YWxpY2U6c2VjcmV0"}
            browser.request("POST", query_path("CREATE DATABASE other"), headers=headers)
            self.assertEqual(browser.getresponse().status, 200)

        def serve_until_stopped() -> bool:
            has_stopped = not self.nodes[2].is_running()
            for _ in self.nodes:
                self.assertEqual(client.request("POST", write, "small v=1 1"), (204, ""))
                self.assertEqual(self.query(self.address, "SELECT count(v) FROM large")[0]["count"], 2000)
            return has_stopped

        self.nodes[2].send(signal.SIGTERM)
        wait("the node to stop", serve_until_stopped)

    def test_haproxy(self) -> None:
        self.start(["haproxy", "-db", "-f"], self.recipe("haproxy"), "/ready")
        self.check_proxy()

    def test_nginx(self) -> None:
        paths = "".join(f"{it}_temp_path {it};" for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        config = "daemon off; master_process off; pid nginx.pid; events {}"
        config += f"http {{ access_log off; {paths} {self.recipe('nginx')} }}"
        self.start(["nginx", "-e", "stderr", "-p", str(self.root), "-c"], config, "/ready")
        self.check_proxy()

    def test_prometheus_reads_back_what_it_wrote(self) -> None:
        def start(name: str, more: str) -> subprocess.Popen[bytes]:
            flags = [f"--web.listen-address={self.address}", f"--storage.tsdb.path={name}", "--log.level=warn"]
            return self.start(["prometheus", *flags, "--config.file"], self.recipe("yaml") + more, "/-/ready")

        job = {"job_name": "self", "scrape_interval": "1s", "static_configs": [{"targets": [self.address]}]}
        writer = start("writer", f"scrape_configs: {json.dumps([job])}")
        wait("samples", lambda: bool(self.query(self.nodes[0].address, "SELECT value FROM up")))
        writer.kill()
        writer.wait()
        start("empty", "")
        response = json.loads(Client(self.address).request("GET", "/api/v1/query?query=up")[1])
        self.assertEqual([series["metric"]["job"] for series in response["data"]["result"]], ["self"])
