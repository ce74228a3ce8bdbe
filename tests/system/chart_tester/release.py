"""Runs the containers of a rendered chart as local processes, through the image's entry point.

Only what Kubernetes provides is substituted. Variables are resolved as the kubelet does, a volume becomes a
temporary directory, and a pod's DNS name and port become a loopback address.
"""

import base64
import re
import tempfile
import unittest
from pathlib import Path

from container_tester.container import PACKAGING, TIMEOUT_SECONDS, Container
from system_harness.client import Client, NoResponse

from .helm import PASSWORD, Json, Objects, pod_template, render

PODS = [f"tidemark-{ordinal}" for ordinal in range(3)]
# In a variable's value, $(NAME) is an earlier variable, and $$ is a dollar sign.
REFERENCE = re.compile(r"\$\$|\$\((\w+)\)")


class Release:
    def __init__(self, test: unittest.TestCase, values: Json) -> None:
        self.test = test
        self.objects: Objects = {}
        self.pods = [Container(test) for _ in PODS]
        # The address of each pod's ports.
        self.addresses = {
            (name, port): pod.variables.pop(variable)
            for name, pod in zip(PODS, self.pods, strict=True)
            for port, variable in [(8086, "INFLUXDB_HTTP_BIND_ADDRESS"), (8088, "INFLUXDB_BIND_ADDRESS")]
        }
        self.claims = Path(test.enterContext(tempfile.TemporaryDirectory()))
        self.upgrade(values)

    def upgrade(self, values: Json) -> None:
        """Updates the objects. Running pods keep their settings."""
        self.objects |= render(values, self.objects.values())
        self.nodes = self.objects["StatefulSet/tidemark"]
        [self.node] = pod_template(self.nodes)["spec"]["containers"]

    def _domain(self) -> str:
        """Returns the domain of the pods, in which they must have names before they are ready."""
        name: str = self.nodes["spec"]["serviceName"]
        service = self.objects[f"Service/{name}"]["spec"]
        assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
        assert self.nodes["spec"]["podManagementPolicy"] == "Parallel"
        return name

    def _resolve(self, text: str) -> str:
        pattern = rf"([\w-]+)\.{self._domain()}:(\d+)"
        return re.sub(pattern, lambda it: self.addresses[it[1], int(it[2])], text)

    def _variables(self, container: Json, pod_name: str) -> dict[str, str]:
        variables: dict[str, str] = {}
        for entry in container.get("env", []):
            match entry.get("valueFrom"):
                case None:
                    value = REFERENCE.sub(lambda it: variables[it[1]] if it[1] else "$", entry["value"])
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    value = pod_name
                case {"secretKeyRef": {"optional": True}} | {"configMapKeyRef": {"optional": True}}:
                    continue
                case source:
                    secret = self.objects[f"Secret/{source['secretKeyRef']['name']}"]
                    value = base64.b64decode(secret["data"][source["secretKeyRef"]["key"]]).decode()
            variables[entry["name"]] = self._resolve(value)
        return variables

    def start(self, ordinal: int) -> None:
        pod, name = self.pods[ordinal], PODS[ordinal]
        variables = self._variables(self.node, name)
        assert variables.pop("TIDEMARK_HOSTNAME") == f"{name}.{self._domain()}"
        for key in ["TIDEMARK_BIND_ADDRESS", "TIDEMARK_HTTP_BIND_ADDRESS"]:
            variables[key] = self.addresses[name, int(variables[key].removeprefix(":"))]
        # In a pod, the server reads the limit from its control group, and takes half.
        mebibytes = int(self.node["resources"]["limits"]["memory"].removesuffix("Mi"))
        variables["TIDEMARK_ENGINE_MEMORY"] = f"{mebibytes // 2}m"
        pod.variables = {key: pod.variables[key] for key in ["PATH", "HOME"]} | variables
        assert [it["mountPath"] for it in self.node["volumeMounts"]] == ["/var/lib/tidemark"]
        config = pod.write("/etc/tidemark/tidemark.conf", (PACKAGING / "tidemark.conf").read_text())
        pod.start(*(it.replace("/etc/tidemark", str(config.parent)) for it in self.node["args"]))

    def client(self, ordinal: int, port: int = 8086) -> Client:
        return Client(self.addresses[PODS[ordinal], port], TIMEOUT_SECONDS)

    def passes(self, ordinal: int, probe: str) -> bool:
        request = self.node[f"{probe}Probe"]["httpGet"]
        [port] = [it["containerPort"] for it in self.node["ports"] if it["name"] == request["port"]]
        try:
            return 200 <= self.client(ordinal, port).request("GET", request["path"])[0] < 400
        except NoResponse:
            return False

    def wait_for_probe(self, ordinal: int, probe: str) -> None:
        self.pods[ordinal].wait_until(lambda: self.passes(ordinal, probe))

    def query(self, ordinal: int, statement: str) -> str:
        return self.pods[ordinal].query(statement, "admin", PASSWORD)

    def _mount(self, spec: Json, container: Json, word: str) -> str:
        """Returns an argument, with a path on one of the container's volumes made local."""
        claims = {it["name"]: it["persistentVolumeClaim"]["claimName"] for it in spec["volumes"]}
        for mount in container["volumeMounts"]:
            if word.startswith(mount["mountPath"] + "/"):
                volume = self.claims / claims[mount["name"]]
                volume.mkdir(exist_ok=True)
                return str(volume) + word.removeprefix(mount["mountPath"])
        assert not word.startswith("/"), f"{word} is not on a volume"
        return word

    def _tool_container(self, container: Json) -> Container:
        tool = Container(self.test)
        tool.variables = {key: tool.variables[key] for key in ["PATH", "HOME"]}
        tool.variables |= self._variables(container, "")
        return tool

    def run_backup_job(self) -> None:
        spec = pod_template(self.objects["CronJob/tidemark-backup"])["spec"]
        for container in spec.get("initContainers", []) + spec["containers"]:
            words = [self._mount(spec, container, self._resolve(it)) for it in container["args"]]
            self._tool_container(container).run(*words)

    def run_in_restore_pod(self, *words: str) -> str:
        spec = pod_template(self.objects["Deployment/tidemark-restore"])["spec"]
        [container] = spec["containers"]
        tool = self._tool_container(container)
        tool.start(*container["args"])
        tool.wait_for_log("the server stays stopped")
        result = tool.execute(*(self._mount(spec, container, self._resolve(it)) for it in words))
        assert result.returncode == 0, result.stdout
        tool.stop(143)
        return result.stdout
