"""Checks what the chart renders and what it rejects, and the manifest that is generated from it."""

import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterable, Iterator
from typing import Any

import yaml
from container_tester.container import PACKAGING

from .helm import (
    CHART,
    WITH_SECRET,
    Json,
    Rejected,
    helm,
    parse,
    pod_template,
    render,
    template,
)

MANIFEST = PACKAGING / "kubernetes.yaml"
MANUAL = PACKAGING.parents[1] / "docs" / "containers.md"
HEADER = """\
# A three-node cluster for Kubernetes. Build the image from Containerfile, set `image` below, and then run:
#     kubectl create secret generic tidemark --from-literal=shared-secret="$(openssl rand -hex 32)" \\
#         --from-literal=admin-password=change-me
#     kubectl apply --filename scripts/packaging/kubernetes.yaml
# docs/containers.md has the next steps.
#
# Generated from scripts/packaging/helm. To update it, run: TIDEMARK_REGENERATE=1 scripts/checks/test-chart
"""
# The first in which a CronJob's time zone is stable, and the last that the validator knows.
KUBERNETES_VERSIONS = ["1.27", "1.37"]

TO_CLAIM: Json = {"schedule": "0 3 * * *", "claim": "backups"}
TO_S3: Json = {"schedule": "@daily", "s3": {"url": "s3://bucket/prefix", "existingSecret": "s3-login"}}
EVERYTHING: Json = {
    "image": "localhost/tidemark:next",
    "imagePullSecrets": ["registry-login"],
    "replicas": 5,
    "cores": 7,
    "memory": "9Gi",
    "storage": {"size": "2Ti", "className": "fast"},
    "existingSecret": "123",
    "env": {
        "TIDEMARK_HTTP_MAX_BODY_SIZE": "50000000",
        "TIDEMARK_HTTP_SHARED_SECRET": {"secretKeyRef": {"name": "logins", "key": "jwt"}},
    },
    "nodeSelector": {"disk": "nvme"},
    "tolerations": [{"key": "database", "operator": "Exists"}],
    "backup": TO_S3
    | {"keep": {"last": 11, "within": "36h"}, "resources": {"limits": {"memory": "3Gi"}}, "restorePod": True},
}
VARIANTS = [EVERYTHING, WITH_SECRET | {"replicas": 1, "backup": TO_CLAIM | {"restorePod": True}}]


def leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from leaves(child)
    else:
        yield value


class Manifest(unittest.TestCase):
    def test_manifest_is_current(self) -> None:
        documents = re.split(r"^---\n# Source: .*\n", template({}), flags=re.MULTILINE)
        expected = HEADER + "---\n".join(it.strip() + "\n" for it in documents if it.strip())
        if os.environ.get("TIDEMARK_REGENERATE") == "1":
            MANIFEST.write_text(expected)
        self.assertEqual(MANIFEST.read_text(), expected, "stale: run this check with TIDEMARK_REGENERATE=1")

    def test_manifest_can_be_applied_over_that_of_release_0_2_0(self) -> None:
        objects, labels = parse(MANIFEST.read_text()), {"app": "tidemark"}
        self.assertEqual(objects["Service/tidemark"]["spec"]["selector"], labels)
        self.assertEqual(objects["Service/tidemark-nodes"]["spec"]["selector"], labels)
        self.assertEqual(objects["Service/tidemark-nodes"]["spec"]["clusterIP"], "None")
        self.assertEqual(objects["PodDisruptionBudget/tidemark"]["spec"]["selector"], {"matchLabels": labels})
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Gi"}}}
        immutable = {
            "serviceName": "tidemark-nodes",
            "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": labels},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        }
        spec = objects["StatefulSet/tidemark"]["spec"]
        self.assertEqual({key: spec[key] for key in spec.keys() - {"replicas", "template"}}, immutable)


class Rendering(unittest.TestCase):
    def check_error(self, values: Json, message: str, live: Iterable[Json] = ()) -> None:
        with self.subTest(values), self.assertRaisesRegex(Rejected, message):
            template(values, live)

    def test_objects_match_the_schemas_of_kubernetes(self) -> None:
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            for values in VARIANTS:
                helm("lint", "--strict", CHART, values=values)
                file.write(template(values))
            file.flush()
            versions = [f"--kubernetes-version={it}" for it in KUBERNETES_VERSIONS]
            command = [sys.executable, "-m", "kubernetes_validate", "--strict", "--quiet", *versions]
            result = subprocess.run([*command, file.name], capture_output=True, text=True, check=False)
        self.assertEqual((result.returncode, result.stdout + result.stderr), (0, ""))

    def test_every_value_has_an_effect(self) -> None:
        # The tests of upgrades cover the other two.
        defaults = yaml.safe_load((CHART / "values.yaml").read_text())
        self.assertEqual(defaults.keys() - EVERYTHING.keys(), {"secret", "decommissioned"})
        rendered = {json.dumps(it).strip('"').split("=")[-1] for it in leaves(render(EVERYTHING))}
        self.assertEqual({json.dumps(it).strip('"') for it in leaves(EVERYTHING)} - rendered, set())

    def test_values_in_the_manual_are_accepted(self) -> None:
        examples = re.findall(r"```yaml\n(.*?)```", MANUAL.read_text(), re.DOTALL)
        self.assertTrue(examples)
        for example in examples:
            template(yaml.safe_load(example))

    def test_selectors_match_only_the_nodes_of_their_release(self) -> None:
        first, second = (render(VARIANTS[1] | {"replicas": 3}, release=it) for it in ["tidemark", "other"])
        self.assertFalse(first.keys() & second.keys())
        workloads = {key: it for key, it in (first | second).items() if re.match("Stateful|Cron|Deploy", key)}
        labels = {key: pod_template(it)["metadata"]["labels"] for key, it in workloads.items()}
        for key in ["Service/{}", "Service/{}-nodes", "PodDisruptionBudget/{}", "StatefulSet/{}"]:
            selector = second[key.format("other-tidemark")]["spec"]["selector"]
            wanted = selector.get("matchLabels", selector).items()
            selected = [workload for workload, it in labels.items() if wanted <= it.items()]
            self.assertEqual(selected, ["StatefulSet/other-tidemark"])

    def test_tool_pods_are_not_nodes_of_a_release_with_their_name(self) -> None:
        objects = render(VARIANTS[1])
        for kind, name in [("CronJob", "tidemark-backup"), ("Deployment", "tidemark-restore")]:
            selector = render({}, release=name)[f"Service/{name}"]["spec"]["selector"]
            labels = pod_template(objects[f"{kind}/{name}"])["metadata"]["labels"]
            self.assertFalse(selector.keys() & labels.keys())

    def test_job_runs_each_tool_so_that_sigterm_reaches_it(self) -> None:
        spec = pod_template(render(VARIANTS[1])["CronJob/tidemark-backup"])["spec"]
        [backup], [prune] = spec["initContainers"], spec["containers"]
        host = ["-host", "tidemark-0.tidemark-nodes:8086"]
        self.assertEqual(backup["args"][:4], ["tidemarkd", "backup", *host])
        self.assertEqual(prune["args"][:5], ["tidemarkd", "backup", "prune", *host])
        self.assertTrue(spec["shareProcessNamespace"])

    def test_bad_values_are_rejected(self) -> None:
        check, secret = self.check_error, WITH_SECRET["secret"]
        check({"image": ""}, "image is required")
        check({"replica": 1}, "replica'? (is )?not allowed")
        check({"replicas": 0}, "replicas.*1")
        check({"replicas": 31}, "replicas.*30")
        check({"cores": 0.5}, "cores.*integer")
        check({"memory": "4G"}, "memory.*match pattern")
        check({"memory": "1Gi", "cores": 9}, "memory must be at least 1152Mi if cores is 9")
        check({"storage": {"size": 100}}, "storage.size.*string")
        check({"existingSecret": ""}, "set existingSecret, or secret.sharedSecret")
        check({"secret": secret}, "not both")
        check(WITH_SECRET | {"secret": secret | {"sharedSecret": "short"}}, "at least 32 bytes")
        check(WITH_SECRET | {"secret": secret | {"adminPassword": ""}}, "must not be empty")
        check(WITH_SECRET | {"secret": secret | {"adminPassword": "a\n"}}, "line break")
        check(WITH_SECRET | {"secret": secret | {"adminPassword": 1234}}, "adminPassword.*string")
        check({"env": {"logging.level": "debug"}}, "not a variable's name")
        for value in [342391, 1.1, False]:
            check({"env": {"INFLUXDB_DB": value}}, "env.INFLUXDB_DB must be a string: put it in quotes")
        check({"env": {"INFLUXDB_DB": {"secretKeyRef": {"name": "logins"}}}}, "key")
        check({"env": {"INFLUXDB_ENGINE_CORES": 4}}, "set cores instead")
        check({"env": {"TIDEMARK_HTTP_HTTPS_ENABLED": True}}, "the probes need plain HTTP")
        check({"env": {"TIDEMARK_DATA_WAL_DIR": "/wal"}}, "must stay on the pod's volume")
        check({"backup": {"claim": "backups"}}, "backup.schedule must have")
        check({"backup": TO_CLAIM | {"schedule": "0 3 * *"}}, "backup.schedule must have")
        check({"backup": {"schedule": "@daily"}}, "exactly one of backup.claim and backup.s3")
        check({"backup": TO_CLAIM | TO_S3}, "exactly one of backup.claim and backup.s3")
        check({"backup": TO_CLAIM | {"claim": "data-tidemark-0"}}, "is the volume of a node")
        check({"backup": TO_CLAIM | {"keep": {"within": "7 days"}}}, "within.*match pattern")
        check({"backup": TO_S3 | {"s3": {"url": "s3://bucket"}}}, "existingSecret")
        check({"decommissioned": ["tidemark-2"]}, "lists tidemark-2, which replicas includes")
        check({"decommissioned": ["db3"]}, "must list pods such as tidemark-3")
        for release in ["1st", "a.b", "x" * 37]:
            with self.assertRaisesRegex(Rejected, "choose another release name"):
                template({}, release=release)

    def test_env_cannot_repeat_a_variable_of_the_chart(self) -> None:
        for variable in pod_template(render({})["StatefulSet/tidemark"])["spec"]["containers"][0]["env"]:
            self.check_error({"env": {variable["name"]: "x"}}, f"env.{variable['name']} cannot be set")

    def test_upgrade_removes_only_decommissioned_pods(self) -> None:
        live = render({"replicas": 5}).values()
        self.check_error({}, "would remove tidemark-3", live)
        self.check_error({"decommissioned": ["tidemark-3"]}, "would remove tidemark-4", live)
        template({"decommissioned": ["tidemark-3", "tidemark-4"]}, live)
        template({"replicas": 6}, live)

    def test_new_release_accounts_for_the_volumes_of_an_earlier_one(self) -> None:
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
        claims = [claim | {"metadata": {"name": f"data-tidemark-{it}"}} for it in range(30)]
        self.check_error({"replicas": 1}, "would remove tidemark-1", claims[:3])
        self.check_error({}, "would remove tidemark-29", [*claims[:3], claims[29]])
        self.check_error({}, "install with replicas: 1", claims[:1])
        template({"decommissioned": ["tidemark-3"]}, claims[:4])
        template({"replicas": 30}, claims)
        template({"replicas": 1}, claims[:1])
        template({}, [claims[0], *render({"replicas": 1}).values()])

    def test_restore_pod_neither_initializes_new_nodes_nor_restarts_running_ones(self) -> None:
        names = ["DB", "USER", "USER_PASSWORD", "READ_USER", "WRITE_USER_PASSWORD"]
        values = {"env": {f"INFLUXDB_{it}": "x" for it in names}}
        restoring = values | {"backup": TO_CLAIM | {"restorePod": True}}
        key = "StatefulSet/tidemark"
        running, new = render(values), render(restoring)
        self.assertEqual(new[key], render({})[key])
        self.assertEqual(render(restoring, new.values())[key], new[key])
        self.assertEqual(render(restoring, running.values())[key], running[key])

    def test_upgrade_never_changes_a_secret(self) -> None:
        installed = render(WITH_SECRET)
        live, secret = installed.values(), installed["Secret/tidemark"]
        self.assertEqual(render(WITH_SECRET), installed)
        # Helm would roll back and delete an object that is not a hook.
        self.assertEqual(secret["metadata"]["annotations"], {"helm.sh/hook": "pre-install,pre-upgrade"})
        self.assertNotIn("Secret/tidemark", render(WITH_SECRET, live))
        self.assertNotIn("Secret/tidemark", render({"existingSecret": "tidemark"}, live))
        for name, key in [("sharedSecret", "shared-secret"), ("adminPassword", "admin-password")]:
            changed = WITH_SECRET | {"secret": WITH_SECRET["secret"] | {name: "n" * 32}}
            self.check_error(changed, f"has another {key} than the values", live)

        copy = secret | {"metadata": {"name": "copy"}}
        other = copy | {"data": secret["data"] | {"shared-secret": "bm4="}}
        template({"existingSecret": "copy"}, [*live, copy])
        self.check_error({"existingSecret": "copy"}, "only if its shared-secret is the same", [*live, other])
        self.check_error({"existingSecret": "missing"}, "can switch to missing only if", live)
        nodes = render({"existingSecret": "copy"}).values()
        self.assertIn("Secret/tidemark", render(WITH_SECRET, [*nodes, copy]))
        self.check_error(WITH_SECRET, "only if its shared-secret is the same", [*nodes, other])
