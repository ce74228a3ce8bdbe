"""Runs the image with runc, under the restrictions of the Kubernetes manifest.

CONTAINER_ROOT names the mounted image, and CONTAINER_CONFIG a file with the output of `buildah inspect`.
"""

import json
import os
from pathlib import Path
from typing import Any

ROOT = os.environ.get("CONTAINER_ROOT")
# The default profile of Podman and CRI-O, which refuses io_uring.
SECCOMP_PROFILE = Path("/usr/share/containers/seccomp.json")
IO_URING = ["io_uring_setup", "io_uring_enter", "io_uring_register"]
# Of the capabilities that engines give to root, those that `chown` and the import need.
ROOT_CAPABILITIES = ["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_KILL", "CAP_SETGID", "CAP_SETUID"]


def image() -> dict[str, Any]:
    """Returns the image's settings, such as `User` and `Entrypoint`."""
    return dict(json.loads(Path(os.environ["CONTAINER_CONFIG"]).read_text())["Docker"]["config"])


def seccomp() -> dict[str, Any]:
    """Returns the profile without the rules that need a capability."""
    profile = json.loads(SECCOMP_PROFILE.read_text())
    rules = [rule for rule in profile["syscalls"] if not rule.get("includes", {}).get("caps")]
    if "CONTAINER_ALLOW_IO_URING" in os.environ:
        rules.append({"names": IO_URING, "action": "SCMP_ACT_ALLOW"})
    return {**profile, "syscalls": rules}


def spec(
    words: list[str], variables: dict[str, str], ids: str, mounts: dict[str, Path], network: Path | None
) -> dict[str, Any]:
    """Returns the contents of config.json. `ids` is USER:GROUP. Without `network`, it shares the caller's."""
    user, group = map(int, ids.split(":"))
    capabilities = [] if user else ROOT_CAPABILITIES
    namespaces = [{"type": name} for name in ["mount", "pid", "ipc", "uts"]]
    if network:
        namespaces.append({"type": "network", "path": str(network)})
    return {
        "ociVersion": "1.0.2",
        "root": {"path": ROOT, "readonly": True},
        "process": {
            "args": words,
            "env": [f"{name}={value}" for name, value in variables.items()],
            "cwd": "/",
            "user": {"uid": user, "gid": group},
            "capabilities": dict.fromkeys(["bounding", "effective", "permitted"], capabilities),
            "noNewPrivileges": True,
        },
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs", "options": ["mode=755"]},
            {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]},
            *({"destination": path, "source": str(it), "options": ["bind"]} for path, it in mounts.items()),
        ],
        "linux": {"namespaces": namespaces, "seccomp": seccomp()},
    }


def command(*arguments: str) -> list[str]:
    """Returns a runc command that keeps its state apart from this machine's other containers."""
    return ["runc", "--root", str(Path(os.environ["CONTAINER_CONFIG"]).with_name("runc")), *arguments]
