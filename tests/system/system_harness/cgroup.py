"""A memory cgroup of version 1 or 2."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


def parent_and_limits(limit_bytes: int) -> tuple[Path, dict[str, int]]:
    """Returns where to create a cgroup, and its limits for memory and for swap."""
    groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in groups:
        own = ROOT / "memory" / groups["memory"].lstrip("/")
        # A container sees its own cgroup as the root.
        parent = own if own.exists() else ROOT / "memory"
        return parent, {"memory.limit_in_bytes": limit_bytes, "memory.memsw.limit_in_bytes": limit_bytes}
    # In version 2, a cgroup with processes cannot limit its children, unless it is the root.
    own = Path(groups[""].lstrip("/"))
    for parent in (own, *own.parents):
        if "memory" in (ROOT / parent / "cgroup.subtree_control").read_text().split():
            return ROOT / parent, {"memory.max": limit_bytes, "memory.swap.max": 0}
    raise OSError(f"cannot limit memory: add +memory to {ROOT}/cgroup.subtree_control")


@contextmanager
def memory_limit(limit_bytes: int) -> Iterator[list[str]]:
    """Yields a wrapper command that runs a program in a new cgroup. The program must end within the block."""
    parent, limits = parent_and_limits(limit_bytes)
    group = parent / f"tidemark-test-{os.getpid()}"
    group.mkdir()
    try:
        for index, (name, value) in enumerate(limits.items()):
            # The kernel may not account for swap.
            if index == 0 or (group / name).exists():
                (group / name).write_text(str(value))
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()
