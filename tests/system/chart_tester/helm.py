"""Renders the chart. Only `helm lint` and `helm template` run, and neither contacts a cluster."""

import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import yaml
from container_tester.container import PACKAGING

CHART = PACKAGING / "helm"
LOOKUP = "lookup (index . 1) (index . 2) (first .).Release.Namespace (index . 3)"
LOOKUP_IN_FILE = '(first .).Files.Get (prepend (rest .) "live" | join "/") | default "{}" | fromJson'

Json = dict[str, Any]
# Kubernetes objects, with keys such as `Service/tidemark`.
Objects = dict[str, Json]

REQUIRED: Json = {"image": "localhost/tidemark", "existingSecret": "tidemark"}
PASSWORD = 'it\'s "$(POD_NAME)" \\ ü'
WITH_SECRET: Json = {"existingSecret": "", "secret": {"sharedSecret": "s" * 32, "adminPassword": PASSWORD}}


class Rejected(Exception):
    """Helm has failed. The argument is its output."""


def helm(*arguments: str | Path, values: Json) -> str:
    command = ["helm", *arguments, "--values", "-"]
    text = json.dumps(REQUIRED | values)
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if result.returncode:
        raise Rejected(result.stdout + result.stderr)
    return result.stdout


def template(values: Json, live: Iterable[Json] = (), release: str = "tidemark") -> str:
    """Returns the rendered chart. With `live`, a copy of it finds these objects, as during an upgrade."""
    if not live:
        return helm("template", release, CHART, values=values)
    with tempfile.TemporaryDirectory() as directory:
        chart = Path(shutil.copytree(CHART, f"{directory}/chart"))
        helpers = chart / "templates" / "_helpers.tpl"
        assert LOOKUP in helpers.read_text()
        helpers.write_text(helpers.read_text().replace(LOOKUP, LOOKUP_IN_FILE))
        for item in live:
            file = chart / "live" / item["apiVersion"] / item["kind"] / item["metadata"]["name"]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(item))
        return helm("template", release, chart, values=values)


def parse(text: str) -> Objects:
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in yaml.safe_load_all(text) if it}


def render(values: Json, live: Iterable[Json] = (), release: str = "tidemark") -> Objects:
    return parse(template(values, live, release))


def pod_template(workload: Json) -> Json:
    """Returns the pod template of a StatefulSet, a Deployment or a CronJob."""
    return dict(workload["spec"].get("jobTemplate", workload)["spec"]["template"])
