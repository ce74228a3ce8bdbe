"""Tests that need the image's files, its users or a private network."""

import os
import re
import socket
import unittest
from pathlib import Path

from .container import ADMIN, DATA, INFLUXDB, INIT, Container


class Image(unittest.TestCase):
    def test_image_has_certificates_and_the_usual_programs(self) -> None:
        script = "test -s /etc/ssl/certs/ca-certificates.crt; influx -version; influxd version; wget -V; id"
        Container(self).run("sh", "-ec", script, message="uid=999(tidemark)")

    def test_any_user_id_works_without_capabilities(self) -> None:
        node = Container(self, **ADMIN, INFLUXDB_DB="d")
        node.user = "1000710000:4321"
        node.serve()
        self.assertIn("CapEff:\t0000000000000000", Path(f"/proc/{node.pid()}/status").read_text())
        self.assertNotIn("error", node.query("SELECT v FROM d..m tz('Europe/Paris')"))
        node.stop()
        node.user = "999:999"
        node.run(status=1, message="--user 1000710000:4321")

    def test_backend_follows_the_seccomp_profile(self) -> None:
        node = Container(self)
        node.serve()
        self.assertEqual("epoll" in node.log(), "CONTAINER_ALLOW_IO_URING" not in os.environ, node.log())

    def test_port_8086_opens_to_other_addresses_after_initialization(self) -> None:
        node = Container(self)
        del node.variables["INFLUXDB_HTTP_BIND_ADDRESS"]
        node.write(f"{INIT}/1.sh", "curl --fail localhost:8086/ping && ! curl 127.0.0.2:8086/ping")
        node.serve()
        socket.create_connection(("127.0.0.2", 8086)).close()

    def test_permission_errors_name_the_path(self) -> None:
        node = Container(self)
        node.write(f"{INIT}/1.iql", "SHOW DATABASES").chmod(0o600)
        node.run(status=1, message="1.iql must be a file that user 999 can read")
        node.path(INIT).chmod(0o700)
        node.run(status=1, message=f"{INIT} must be a directory that user 999 can read")
        node.path(DATA).chmod(0o555)
        node.run(status=1, message=f"user 999 cannot write to {DATA}")

    def test_advised_chown_is_enough_after_a_run_as_another_user(self) -> None:
        node = Container(self, INFLUXDB_DB="mine")
        node.run("/init-influxdb.sh")
        node.user = "0:0"
        node.serve()
        node.query("CREATE DATABASE other")
        node.stop()
        for user in ["999:999", "1000:1000"]:
            node.user = user
            node.run("/init-influxdb.sh", status=1, message="cannot write to")
            [advice] = re.findall("`(chown .*)`", node.log())
            node.user = "0:0"
            node.run(*advice.split())
            node.write(f"{DATA}/unrelated-{user}", "").chmod(0o600)
            node.user = user
            node.serve()
            self.assertIn("mine", node.query("SHOW DATABASES"))
            node.stop()

    def test_directory_that_cannot_be_entered_is_not_taken_as_empty(self) -> None:
        for directory in [f"{DATA}/tidemark", INFLUXDB, f"{INFLUXDB}/tidemark"]:
            node = Container(self)
            node.write(f"{directory}/node", "").parent.chmod(0o700)
            for command in [["/init-influxdb.sh"], ["influxd", "restore", "backup"]]:
                node.run(*command, status=1, message=f"cannot enter {directory},")

    def test_restore_works_on_a_read_only_root(self) -> None:
        source = Container(self, INFLUXDB_DB="d", INFLUXDB_HTTP_BIND_ADDRESS=":8086")
        source.write(f"{INIT}/1.iql", "USE d\nINSERT m v=12345")
        source.mount(INFLUXDB)
        source.write(f"{INIT}/2.sh", f"cd {INFLUXDB}; influxd backup -portable old; influxd backup own")
        source.write(f"{INIT}/3.sh", f"influxd restore -portable -db d -newdb e {INFLUXDB}/old")
        source.run("/init-influxdb.sh")
        node = Container(self)
        source.path(f"{INFLUXDB}/own").rename(node.path(INFLUXDB))
        node.run("influxd", "restore", INFLUXDB)
        node.serve()
        self.assertIn("12345", node.query("SELECT v FROM d..m"))

    def test_too_few_threads_prevent_startup_with_advice(self) -> None:
        node = Container(self, TIDEMARK_ENGINE_CORES="2")
        # The limit counts all processes of a user.
        node.user = "1000720000:4321"
        for limit in [4, 6, 8, 10]:
            command = ["prlimit", f"--nproc={limit}", "/usr/lib/tidemark/tidemarkd"]
            node.run(*command, status=1, message="ulimit -u")
