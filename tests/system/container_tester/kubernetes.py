"""A stand-in for Kubernetes, which runs the manifest's pods with runc and the manual's `kubectl` commands.

Each pod has its own network namespace, on a bridge in the private network of the tests. As in Kubernetes, a
container reads its variables when it starts, is restarted when it exits, and keeps its volume until the claim
is deleted.
"""

import base64
import json
import os
import re
import select
import shlex
import signal
import subprocess
import time
import unittest
from collections.abc import Callable
from pathlib import Path

from system_harness.client import Client
from system_harness.waiting import TIMEOUT, wait_for

from .container import PACKAGING, Container

MANIFEST = re.sub(r"\\\n *", "", (PACKAGING / "kubernetes.yaml").read_text())
PODS_MAX = 4
POLL_SECONDS = 0.2
# Sends its arguments to the test, which responds with a file of output and an exit status.
KUBECTL = """kubectl() {{
    echo "${{*@Q}}" >&{requests}
    local status && read -r status <&{replies}
    cat {output}
    return "$status"
}}
"""


def address(ordinal: int) -> str:
    return f"192.0.2.{ordinal + 1}"


def ordinal_of(name: str) -> int:
    return int(name.rpartition("-")[2])


class StatefulSet:
    def __init__(self, test: unittest.TestCase) -> None:
        self.test = test
        self.replicas = 0
        self.objects: dict[str, dict[str, str]] = {}
        # A container owns its volume, so these include the pods that are gone but have a claim.
        self.pods: dict[int, Container] = {}
        self.deleted_claims: set[int] = set()
        # These pods stay down until their claims are deleted.
        self.lost_volumes: set[int] = set()
        self.dir = Path(Container(test).dir)
        self._create_network()

    def _create_network(self) -> None:
        def run(command: str) -> None:
            subprocess.run(command.split(), check=True)

        run("ip link add name pods up type bridge")
        self.test.addCleanup(run, "ip link delete pods")
        run("ip address add 192.0.2.254/24 dev pods")
        for ordinal in range(PODS_MAX):
            network = self.dir / f"network-{ordinal}"
            network.touch()
            run(f"unshare --net={network} ip link set lo up")
            self.test.addCleanup(run, f"umount {network}")
            run(f"ip link add name pod{ordinal} up master pods type veth peer name eth0 netns {network}")
            self.test.addCleanup(run, f"ip link delete pod{ordinal}")
            run(f"nsenter --net={network} ip address add {address(ordinal)}/24 dev eth0")
            run(f"nsenter --net={network} ip link set eth0 up")

    def _variables(self, name: str) -> dict[str, str]:
        variables = {"PATH": "/usr/sbin:/usr/bin", "TIDEMARK_ENGINE_MEMORY": "512m"}
        for variable, kind, value in re.findall(r"- name: (\w+)\n +(value|valueFrom): (.*)", MANIFEST):
            if kind == "value":
                variables[variable] = re.sub(r"\$\((\w+)\)", lambda it: variables[it[1]], value.strip('"'))
            elif reference := re.search(r"name: ([\w-]+), key: ([\w-]+)", value):
                source = self.objects.get(reference[1], {})
                if reference[2] in source or "optional: true" not in value:
                    variables[variable] = source[reference[2]]
            else:
                variables[variable] = name
        return variables

    def _reconcile(self) -> None:
        for ordinal in range(self.replicas):
            if ordinal not in self.pods:
                self.pods[ordinal] = Container(self.test)
            elif self.pods[ordinal].process.poll() is None or ordinal in self.lost_volumes:
                continue
            pod = self.pods[ordinal]
            pod.network = self.dir / f"network-{ordinal}"
            hosts = "".join(f"{address(it)} tidemark-{it}.tidemark-nodes\n" for it in range(PODS_MAX))
            pod.write("/etc/hosts", hosts)
            pod.variables = self._variables(f"tidemark-{ordinal}")
            pod.start(*json.loads(re.findall("args: (.*)", MANIFEST)[0]))
            pod.pid()

    def _delete_pod(self, ordinal: int) -> None:
        pod = self.pods[ordinal]
        if pod.process.poll() is None:
            os.kill(pod.pid(), signal.SIGTERM)
            pod.process.wait(int(re.findall(r"terminationGracePeriodSeconds: (\d+)", MANIFEST)[0]))
        if ordinal in self.deleted_claims:
            self.deleted_claims.remove(ordinal)
            self.lost_volumes.discard(ordinal)
            del self.pods[ordinal]

    def client(self, ordinal: int) -> Client:
        return Client(f"{address(ordinal)}:8086", TIMEOUT)

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        def check() -> bool:
            self._reconcile()
            return condition()

        try:
            wait_for(what, check, TIMEOUT, POLL_SECONDS)
        except TimeoutError as error:
            raise TimeoutError("\n\n".join([str(error), *(it.log() for it in self.pods.values())])) from None

    def _wait_until_ready(self, ordinal: int) -> None:
        probe = ["curl", "--silent", "--fail", "--max-time", "2", f"{address(ordinal)}:8086/ready"]
        self.wait_until(
            f"pod {ordinal}", lambda: subprocess.run(probe, capture_output=True, check=False).returncode == 0
        )

    def kubectl(self, words: list[str]) -> tuple[int, str]:
        """Runs a command, and returns its exit status and output."""
        match words:
            case ["exec", name, "--", *command]:
                result = self.pods[ordinal_of(name)].execute(*command)
                return result.returncode, result.stdout
            case ["get", "secret", name, "--output", path]:
                value = self.objects[name].get(path.removeprefix("jsonpath={.data.").removesuffix("}"), "")
                return 0, base64.b64encode(value.encode()).decode()
            case ["create", "secret", "generic", name, *literals] | ["create", "configmap", name, *literals]:
                self.objects[name] = {it.split("=")[1]: it.split("=")[2] for it in literals}
            case ["patch", "secret", name, "--patch", patch]:
                self.objects[name].update(json.loads(patch)["stringData"])
            case ["apply", "--filename", _]:
                self.replicas = int(re.findall(r"replicas: (\d+)", MANIFEST)[0])
            case ["scale", "statefulset/tidemark", "--replicas", count]:
                for ordinal in range(int(count), self.replicas):
                    self._delete_pod(ordinal)
                self.replicas = int(count)
            case ["rollout", "restart", "statefulset/tidemark"]:
                for ordinal in reversed(range(self.replicas)):
                    self._delete_pod(ordinal)
                    self._wait_until_ready(ordinal)
            case ["rollout", "status", "statefulset/tidemark"]:
                for ordinal in range(self.replicas):
                    self._wait_until_ready(ordinal)
            case ["delete", "configmap", name]:
                del self.objects[name]
            case ["delete", "pvc", name] if ordinal_of(name) >= self.replicas:
                del self.pods[ordinal_of(name)]
            case ["delete", "pvc", "--wait=false", *names]:
                self.deleted_claims.update(map(ordinal_of, names))
            case ["delete", "pods", "--force", *names]:
                for ordinal in map(ordinal_of, names):
                    self.pods[ordinal].kill()
                    self._delete_pod(ordinal)
            case ["delete", "pods", "--selector", "app=tidemark", *_]:
                for ordinal in range(self.replicas):
                    self._delete_pod(ordinal)
            case _:
                raise NotImplementedError(f"kubectl {shlex.join(words)}")
        self._reconcile()
        return 0, ""

    def run(self, script: str) -> str:
        """Runs shell commands, which must all succeed, and returns their output."""
        (requests, their_requests), (their_replies, replies) = os.pipe(), os.pipe()
        output, log = self.dir / "output", self.dir / "script.log"
        function = KUBECTL.format(requests=their_requests, replies=their_replies, output=output)
        with log.open("w") as file:
            command = ["bash", "-euo", "pipefail", "-c", function + script]
            shell = subprocess.Popen(
                command, pass_fds=[their_requests, their_replies], stdout=file, stderr=file
            )
        self.test.addCleanup(shell.wait)
        self.test.addCleanup(shell.kill)
        os.close(their_requests)
        os.close(their_replies)
        deadline = time.monotonic() + 5 * TIMEOUT
        with open(requests) as reader, open(replies, "w", buffering=1) as writer:
            while shell.poll() is None:
                assert time.monotonic() < deadline, log.read_text()
                self._reconcile()
                if select.select([reader], [], [], POLL_SECONDS)[0] and (line := reader.readline()):
                    status, text = self.kubectl(shlex.split(line))
                    output.write_text(text)
                    writer.write(f"{status}\n")
        assert shell.returncode == 0, log.read_text()
        return log.read_text()
