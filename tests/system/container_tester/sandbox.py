"""Runs a command with a container's restrictions, in namespaces that the caller has created.

Arguments: the root, the directory with the volumes, USER:GROUP, the command.
"""

import ctypes
import errno
import os
import signal
import struct
import subprocess
import sys

VOLUMES = ["/var/lib/tidemark", "/var/lib/influxdb", "/etc/influxdb", "/docker-entrypoint-initdb.d"]
# The first and last system calls of io_uring, which have the same numbers on x86-64 and arm64.
IO_URING_SETUP, IO_URING_REGISTER = 425, 427
# From linux/prctl.h, linux/seccomp.h and linux/bpf_common.h.
PR_SET_SECCOMP, MODE_FILTER, RET_ERRNO, RET_ALLOW = 22, 2, 0x50000, 0x7FFF0000
LOAD, JUMP_IF_AT_LEAST, JUMP_IF_GREATER, RETURN = 0x20, 0x35, 0x25, 0x06


def refuse_io_uring() -> None:
    rules = [
        (LOAD, 0, 0, 0),
        (JUMP_IF_AT_LEAST, 0, 2, IO_URING_SETUP),
        (JUMP_IF_GREATER, 1, 0, IO_URING_REGISTER),
        (RETURN, 0, 0, RET_ERRNO | errno.EPERM),
        (RETURN, 0, 0, RET_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    program = struct.pack("HP", len(rules), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_SECCOMP, ctypes.c_ulong(MODE_FILTER), program) != 0:
        raise OSError(ctypes.get_errno(), "failed to install the seccomp filter")
    assert libc.syscall(IO_URING_SETUP, 0, None) == -1 and ctypes.get_errno() == errno.EPERM


def as_user(ids: str) -> list[str]:
    """Returns the prefix that runs a command as USER:GROUP. Only root keeps capabilities."""
    user, group = ids.split(":")
    return ["setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups", "--no-new-privs"]


def main(root: str, volumes: str, ids: str, *command: str) -> None:
    def mount(*arguments: str) -> None:
        subprocess.run(["mount", *arguments], check=True)

    mount("--bind", "--read-only", root, root)
    mount("--types", "proc", "proc", f"{root}/proc")
    mount("--types", "sysfs", "--read-only", "sysfs", f"{root}/sys")
    for path in VOLUMES:
        if os.path.exists(volumes + path):
            mount("--bind", volumes + path, root + path)
    if "CONTAINER_ALLOW_IO_URING" not in os.environ:
        refuse_io_uring()
    # Python ignores this signal, and the command would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execvp("chroot", ["chroot", root, *as_user(ids), *command])


if __name__ == "__main__":
    main(*sys.argv[1:])
