"""Starts real servers and backup jobs from the rendered chart."""

import json
import re
import shlex
import unittest
from pathlib import Path
from urllib.parse import urlencode

from .helm import PASSWORD, WITH_SECRET, Json
from .release import Release
from .test_rendering import MANUAL

BACKUP: Json = {"schedule": "0 3 * * *", "claim": "backups"}
# The least memory that the chart accepts for these cores. Kubernetes must not expand the user's name.
VALUES: Json = WITH_SECRET | {
    "cores": 2,
    "memory": "256Mi",
    "env": {"INFLUXDB_DB": "metrics", "INFLUXDB_USER": "$(POD_NAME)", "INFLUXDB_USER_PASSWORD": "01234567"},
    "backup": BACKUP,
}


def command_in_manual(pattern: str) -> list[str]:
    """Returns the one command that the manual runs with `kubectl exec` and that matches the pattern."""
    text = MANUAL.read_text().replace("\\\n", "")
    [command] = set(re.findall(rf"kubectl exec \S+ -- +(tidemarkd {pattern}[^&\n]*)", text))
    return shlex.split(command)


def commands_in_section(heading: str) -> list[tuple[str, list[str]]]:
    """Returns the pod and the command of each `kubectl exec` in a section of the manual."""
    text = MANUAL.read_text().replace("\\\n", "").split(f"# {heading}\n")[1].split("\n#")[0]
    found = re.findall(r"kubectl exec (\S+) -- +([^&\n]*)", text.replace("${TEMPORARY:?}", "temporary"))
    return [(pod, shlex.split(command)) for pod, command in found]


class Processes(unittest.TestCase):
    def write_point(self, release: Release) -> None:
        """Checks the probes and the logins, and writes to all replicas."""
        pod, client = release.pods[0], release.client(0)
        for probe in ["startup", "liveness", "readiness"]:
            release.wait_for_probe(0, probe)
        self.assertEqual(client.request("POST", "/write?db=metrics", "m v=0")[0], 401)
        self.assertIn("authorization failed", pod.query("SHOW DATABASES", "admin", "wrong"))
        self.assertIn("metrics", pod.query("SHOW DATABASES", "$(POD_NAME)", "01234567"))
        path = "/write?" + urlencode({"db": "metrics", "consistency": "all", "u": "admin", "p": PASSWORD})
        pod.wait_until(lambda: client.request("POST", path, "m v=42")[0] == 204)

    def drop_and_restore(self, release: Release, values: Json) -> None:
        self.assertNotIn("error", release.query(0, "DROP DATABASE metrics"))
        release.upgrade(values | {"backup": values["backup"] | {"restorePod": True}})
        self.assertTrue(release.objects["CronJob/tidemark-backup"]["spec"]["suspend"])
        release.run_in_restore_pod(*command_in_manual("backup list"))
        release.run_in_restore_pod(*command_in_manual("restore(?!.*-subscriptions)"))
        self.assertIn(",42]", release.query(0, "SELECT v FROM metrics..m"))

    def wait_until_replicated(self, release: Release) -> None:
        pod = release.pods[0]
        status = ["tidemarkd", "cluster", "status", "-host", f"127.0.0.1:{pod.port}"]
        pod.wait_until(lambda: pod.execute(*status).returncode == 0)

    def test_one_node_is_restored_and_grows_to_three(self) -> None:
        values = VALUES | {"replicas": 1, "backup": BACKUP | {"keep": {"last": 1}}}
        release = self.start_one_node(values)
        self.write_point(release)
        release.run_backup_job()
        release.run_backup_job()
        self.assertEqual(len(list(release.claims.glob("backups/tidemark/snapshots/*.snapshot"))), 1)
        self.drop_and_restore(release, values)

        # A rollout creates the new pods, and replaces the old one once they are ready.
        release.upgrade(VALUES)
        for ordinal in [1, 2]:
            release.start(ordinal)
        for ordinal in [1, 2]:
            release.wait_for_probe(ordinal, "readiness")
        release.pods[0].stop()
        release.start(0)
        for ordinal in range(3):
            release.wait_for_probe(ordinal, "readiness")
            self.assertIn(",42]", release.query(ordinal, "SELECT v FROM metrics..m"))

    def test_three_nodes_are_backed_up_while_one_is_down(self) -> None:
        release = Release(self, VALUES)
        # A pod that waits for the others gets no clients, and its startup probe defers a restart.
        release.start(0)
        release.pods[0].wait_for_log("cannot join or form a cluster yet")
        self.assertFalse(release.passes(0, "startup") or release.passes(0, "readiness"))
        probe = release.node["startupProbe"]
        self.assertGreaterEqual(probe["periodSeconds"] * probe["failureThreshold"], 24 * 3600)
        for ordinal in [1, 2]:
            release.start(ordinal)
        for ordinal, pod in enumerate(release.pods):
            pod.wait_for_log("initialization is complete")
            release.wait_for_probe(ordinal, "readiness")
        self.assertIn(",3,true]", release.query(1, "SHOW RETENTION POLICIES ON metrics"))
        self.write_point(release)
        self.wait_until_replicated(release)

        release.pods[0].stop()
        release.run_backup_job()
        release.start(0)
        release.wait_for_probe(0, "readiness")
        self.drop_and_restore(release, VALUES)

    def start_one_node(self, values: Json) -> Release:
        release = Release(self, values | {"replicas": 1})
        release.start(0)
        # Unlike the kubelet, a probe on loopback would reach the server that initializes the volume.
        release.pods[0].wait_until(lambda: release.pods[0].log().count("message=starting") == 2)
        release.wait_for_probe(0, "readiness")
        return release

    def test_job_prunes_only_the_snapshots_of_its_cluster(self) -> None:
        production = self.start_one_node(VALUES)
        staging = self.start_one_node(VALUES | {"backup": BACKUP | {"keep": {"last": 1}}})
        staging.claims = production.claims

        def back_up_twice(release: Release) -> set[Path]:
            release.run_backup_job()
            release.run_backup_job()
            return set(release.claims.glob("backups/tidemark/snapshots/*.snapshot"))

        before = back_up_twice(production)
        after = back_up_twice(staging)
        self.assertEqual((len(before), len(before - after), len(after - before)), (2, 0, 1))

    def test_lost_cluster_is_rebuilt_as_the_manual_says(self) -> None:
        lost = self.start_one_node(VALUES)
        for statement in [
            "ALTER RETENTION POLICY autogen ON metrics DURATION 7d",
            "CREATE RETENTION POLICY month ON metrics DURATION 30d REPLICATION 1 DEFAULT",
            "CREATE TOKEN deploy FOR admin",
        ]:
            self.assertNotIn("error", lost.query(0, statement))
        self.write_point(lost)
        # Nothing is written from here on, so the subscriber gets no request.
        subscriber = lost.addresses["tidemark-2", 8086]
        subscribe = f"CREATE SUBSCRIPTION s ON metrics.month DESTINATIONS ALL 'http://{subscriber}'"
        self.assertNotIn("error", lost.query(0, subscribe))
        lost.run_backup_job()

        new = self.start_one_node(VALUES | {"backup": BACKUP | {"restorePod": True}})
        new.claims = lost.claims
        self.assertNotIn("metrics", new.query(0, "SHOW DATABASES"))
        for pod, words in commands_in_section("Rebuild a lost cluster"):
            if pod == "deployment/tidemark-restore":
                new.run_in_restore_pod(*words)
            else:
                result = new.pods[0].execute(words[0], "-port", str(new.pods[0].port), *words[1:])
                self.assertEqual(result.returncode, 0, result.stdout)
        for shown in ["RETENTION POLICIES ON metrics", "USERS", "TOKENS", "SUBSCRIPTIONS"]:
            actual, expected = (json.loads(it.query(0, f"SHOW {shown}"))["results"][0] for it in [new, lost])
            self.assertCountEqual(actual["series"][0]["values"], expected["series"][0]["values"])
        self.assertIn(",42]", new.query(0, "SELECT v FROM metrics..m"))
