"""Runs the commands of the runbooks for pods, as they are written in the manual."""

import re
import textwrap
import unittest

from system_harness.client import query_path

from .container import PACKAGING
from .kubernetes import StatefulSet

MANUAL = (PACKAGING.parents[1] / "docs" / "containers.md").read_text()
STATUS = "until kubectl exec tidemark-0 -- tidemarkd cluster status; do sleep 1; done"


def commands(heading: str) -> str:
    """Returns the shell commands of a section."""
    section = re.split(r"\n#+ ", MANUAL.split(f"# {heading}\n")[1])[0]
    return "".join(map(textwrap.dedent, re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)))


class Runbooks(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = StatefulSet(self)
        self.cluster.run(commands("Kubernetes"))
        pods = self.cluster.pods.values()
        self.cluster.wait_until("initialization", lambda: all("is complete" in pod.log() for pod in pods))
        self.assertNotIn("error", self.query(0, "CREATE DATABASE d WITH REPLICATION 3"))
        path = "/write?db=d&consistency=all&u=admin&p=change-me"
        self.cluster.wait_until(
            "a write", lambda: self.cluster.client(0).request("POST", path, "m v=42")[0] == 204
        )

    def query(self, ordinal: int, statement: str) -> str:
        return self.cluster.client(ordinal).request("POST", query_path(statement, u="admin", p="change-me"))[
            1
        ]

    def check_data(self) -> None:
        self.cluster.run(STATUS)
        for ordinal in range(self.cluster.replicas):
            self.assertIn(",42]", self.query(ordinal, "SELECT v FROM d..m"))
            # Each node is listed as a data node and as a meta node.
            self.assertEqual(self.query(ordinal, "SHOW SERVERS").count(":8088"), 2 * self.cluster.replicas)

    def test_secret_is_rotated_without_losing_contact(self) -> None:
        old = self.cluster.objects["tidemark"]["shared-secret"]
        self.cluster.run(commands("Rotate the shared secret"))
        self.check_data()
        for pod in self.cluster.pods.values():
            self.assertNotIn(old, pod.variables.values())
            self.assertNotIn("different secrets", pod.log())

    def test_cluster_grows_again_after_it_has_shrunk(self) -> None:
        self.cluster.run(commands("Add a pod"))
        self.check_data()
        self.cluster.run(commands("Remove a pod"))
        self.check_data()
        self.cluster.run(commands("Add a pod"))
        self.check_data()

    def test_retained_volume_of_a_removed_pod_is_refused_until_it_is_deleted(self) -> None:
        self.cluster.run(commands("Add a pod"))
        self.cluster.run(re.sub("kubectl delete pvc.*", "true", commands("Remove a pod")))
        self.cluster.run("kubectl scale statefulset/tidemark --replicas 4")
        self.cluster.pods[3].expect_exit(1, "this node was removed from the cluster")
        self.cluster.run(commands("Remove a pod").split("\n", 1)[1] + commands("Add a pod"))
        self.check_data()

    def test_unfinished_rotation_is_not_overwritten(self) -> None:
        secret = self.cluster.objects["tidemark"]
        secret["accepted-secret"] = "n" * 32
        before = dict(secret)
        self.cluster.run(commands("Rotate the shared secret") + "true")
        self.assertEqual(secret, before)

    def test_one_survivor_recovers_the_cluster(self) -> None:
        self.cluster.run(STATUS)
        [survivor] = set(re.findall(r'\[(\d+),"tidemark-1\.', self.query(1, "SHOW SERVERS")))
        self.cluster.lost_volumes = {0, 2}
        for ordinal in self.cluster.lost_volumes:
            self.cluster.pods[ordinal].kill()
        variables = f"POD=tidemark-1 KEEP={survivor} LOST='tidemark-0 tidemark-2'\n"
        output = self.cluster.run(variables + commands("Recover from a lost majority"))
        self.assertIn("recovered the cluster", output)
        self.check_data()
