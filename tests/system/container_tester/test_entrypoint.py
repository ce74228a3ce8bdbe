"""Tests of the entry point, which run both on this machine and in the image."""

import os
import re
import shutil
import signal
import subprocess
import unittest
from pathlib import Path

from .container import ADMIN, CONFIG, DATA, INFLUXDB, INIT, Container

INFLUXDB_CONF = f"""
[meta]
  dir = "{INFLUXDB}/meta"
[data]
  dir = "{INFLUXDB}/data"
  wal-dir = "{INFLUXDB}/wal"
"""
# Adds a row each time that it runs.
INSERT = "USE d\nINSERT m v=1\n"
COUNT, ONE_ROW = "SELECT count(v) FROM d..m", 'Z",1]]'


def snapshot(directory: Path) -> dict[Path, int]:
    return {path: path.stat().st_ctime_ns for path in [directory, *directory.rglob("*")]}


class Initialization(unittest.TestCase):
    def test_variables_apply_once_and_may_contain_quotes(self) -> None:
        password, user = """-it's "$(x)" & \\n; * é\\""", 'a"b ] $(x)'
        node = Container(self, **ADMIN, INFLUXDB_DB="my-db", INFLUXDB_USER=user, INFLUXDB_READ_USER="r")
        node.variables.update(INFLUXDB_WRITE_USER="w", INFLUXDB_HTTP_PING_AUTH_ENABLED="true")
        node.variables.update(INFLUXDB_ADMIN_PASSWORD=password, INFLUXDB_USER_PASSWORD=password)
        node.serve("influxd")
        self.assertNotIn("-it", node.log().replace(node.dir, ""))
        for name, privilege in [('"a\\"b ] $(x)"', "ALL PRIVILEGES"), ("r", "READ"), ("w", "WRITE")]:
            self.assertIn(f'"my-db","{privilege}"', node.query(f"SHOW GRANTS FOR {name}", password=password))
        [generated] = re.findall(r"INFLUXDB_READ_USER_PASSWORD:(\w{32})\n", node.log())
        self.assertIn("my-db", node.query("SHOW DATABASES", "r", generated))
        self.assertIn("my-db", node.query("SHOW DATABASES", user, password))
        node.stop()
        node.run("/init-influxdb.sh", message="nothing to initialize")

    def test_files_run_in_order_in_any_encoding(self) -> None:
        node = Container(self, **ADMIN, INFLUXDB_DB='"a-a"', INFLUXDB_USER="admin")
        node.write(f"{INIT}/1 x.iql", "-- it's\r\nCREATE DATABASE b\r\nCREATE DATABASE c;\r\n", "utf-8-sig")
        node.write(f"{INIT}/2.sh", '#!/bin/sh\r\ncat\r\n$INFLUX_CMD "CREATE DATABASE d"\r\n', "utf-8-sig")
        node.write(f"{INIT}/3.sh", f"influx -host localhost -port {node.port} -execute 'SHOW USERS'; exit")
        node.write(f"{INIT}/4.iql", INSERT.replace("\n", "\r\n"), "utf-16")
        node.write(f"{INIT}/5.iql", "-- only a comment\n\n")
        node.write(f"{INIT}/6.txt", "DROP DATABASE d")
        node.run("/init-influxdb.sh", message="ignoring INFLUXDB_USER")
        node.serve()
        self.assertIn('[["a-a"],["b"],["c"],["d"]]', node.query("SHOW DATABASES"))
        self.assertIn(ONE_ROW, node.query(COUNT))

    def test_failed_file_prevents_startup_until_it_is_fixed(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        node.write(f"{INIT}/1.iql", INSERT)
        for name, text, message in [
            ("2.iql", "DROP USER nobody\nSHOW DATABASES", "2.iql failed"),
            ("2.iql", INSERT * 10000, "smaller than 128 KiB"),
            ("2.sh", "false\ntrue", "2.sh failed"),
        ]:
            file = node.write(f"{INIT}/{name}", text)
            node.run(status=1, message=message)
            file.unlink()
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))

    def test_interrupted_initialization_resumes_with_the_same_password(self) -> None:
        node = Container(self, **ADMIN, INFLUXDB_DB="d", INFLUXDB_USER="u")
        del node.variables["INFLUXDB_ADMIN_PASSWORD"]
        node.write(f"{INIT}/1.sh", "echo sleeping; sleep 600")
        node.start()
        node.wait_for_log("sleeping")
        [password] = re.findall(r"INFLUXDB_ADMIN_PASSWORD:(\w+)", node.log())
        self.assertFalse(node.is_healthy())
        node.kill()
        # Simulate a crash between each step and its record.
        progress = node.path(f"{DATA}/init-progress")
        self.assertEqual(progress.stat().st_mode & 0o777, 0o600)
        progress.write_text(re.sub("done .*\n", "", progress.read_text()))
        node.start()
        node.wait_for_log("sleeping")
        node.stop(143)
        node.write(f"{INIT}/1.sh", "influx -database d -execute 'INSERT m v=1'")
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT, password=password))
        self.assertFalse(progress.exists())

    def test_incomplete_initialization_does_not_resume_on_imported_data(self) -> None:
        source = Container(self, INFLUXDB_DB="d")
        source.write(f"{INIT}/1.iql", INSERT)
        source.write(f"{INIT}/2.sh", "false")
        source.run(status=1, message="2.sh failed")
        source.run("tidemarkd", "restore", INFLUXDB, status=1, message="would resume on the new data")
        source.mount(INFLUXDB)
        source.run("tidemarkd", "export-influxdb", f"{INFLUXDB}/export")
        node = Container(self)
        node.write(f"{INIT}/1.iql", "DROP DATABASE d")
        node.run("-mistyped", status=1, message="the server failed to start")
        source.path(f"{INFLUXDB}/export").rename(node.path(INFLUXDB))
        node.run("tidemarkd", "import-influxdb", INFLUXDB)
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))

    def test_scripts_may_return_and_know_their_path_and_the_port(self) -> None:
        node = Container(self)
        script = 'echo "${BASH_SOURCE[0]} $INFLUXDB_INIT_PORT"\nreturn 0\nfalse\n'
        node.write(f"{INIT}/1.sh", script)
        node.write(f"{INIT}/2.sh", script.replace("\n", "\r\n"))
        node.run("/init-influxdb.sh", message=f"{INIT}/1.sh {node.port}\n")
        self.assertIn(f"{INIT}/2.sh {node.port}\n", node.log())

    def test_changed_password_is_applied_or_rejected_on_resuming(self) -> None:
        node = Container(self, **ADMIN, INFLUXDB_USER="u", INFLUXDB_USER_PASSWORD="old")
        script = node.write(f"{INIT}/1.sh", "false")
        node.run(status=1, message="1.sh failed")
        script.unlink()
        node.variables.update(INFLUXDB_ADMIN_PASSWORD="new", INFLUXDB_USER_PASSWORD="new")
        node.run("/init-influxdb.sh", status=1, message="Restore their first values")
        node.variables.update(ADMIN)
        node.serve()
        self.assertNotIn("error", node.query("SHOW DATABASES", "u", "new"))
        self.assertIn("authorization failed", node.query("SHOW DATABASES", "u", "old"))

    def test_existing_user_may_become_the_administrator_on_resuming(self) -> None:
        node = Container(self)
        script = node.write(f"{INIT}/1.iql", "CREATE USER u WITH PASSWORD 'old'\nDROP USER nobody")
        node.run(status=1, message="1.iql failed")
        script.unlink()
        node.variables.update(INFLUXDB_ADMIN_USER="u")
        node.serve()
        self.assertIn('["u",true]', node.query("SHOW USERS"))

    def test_failed_first_start_is_not_mistaken_for_influxdb(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        node.mount(INFLUXDB)
        node.variables["INFLUXDB_DATA_DIR"] = node.localize(f"{INFLUXDB}/data/mine")
        node.run("-mistyped", status=1, message="resumes at the next start")
        node.run("/init-influxdb.sh", message="initialization is complete")

    def test_password_without_a_user_is_reported(self) -> None:
        for name in ["INFLUXDB_ADMIN_PASSWORD", "INFLUXDB_READ_USER_PASSWORD"]:
            Container(self, **{name: "x"}).run("/init-influxdb.sh", message=f"ignoring {name}")

    def test_administrator_is_never_skipped_silently(self) -> None:
        node = Container(self, **(ADMIN | {"INFLUXDB_ADMIN_USER": ""}))
        node.run("/init-influxdb.sh", status=1, message="requires INFLUXDB_ADMIN_USER")
        node.variables.update(ADMIN)
        node.run("/init-influxdb.sh", message="creating administrator")
        node.run("/init-influxdb.sh", message="INFLUXDB_ADMIN_USER creates no user")

    def test_failed_use_stops_the_file_before_it_writes(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        for command in ["USE nope", "USE d.nope", "precision nope"]:
            node.write(f"{INIT}/1.iql", f"USE d\n{command}\nINSERT m v=1")
            node.run("/init-influxdb.sh", status=1, message="1.iql failed")
        node.write(f"{INIT}/1.iql", INSERT)
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))

    def test_invalid_variables_leave_the_volume_empty(self) -> None:
        for variables, message in [
            ({"INFLUXDB_ADMIN_USER": ""}, "requires INFLUXDB_ADMIN_USER"),
            ({"INFLUXDB_ADMIN_PASSWORD": "x\r"}, "INFLUXDB_ADMIN_PASSWORD contains a line break"),
            ({"INFLUXDB_HTTP_AUTH_ENABLED": "maybe"}, "failed to apply INFLUXDB_HTTP_AUTH_ENABLED"),
        ]:
            node = Container(self, **(ADMIN | variables), INFLUXDB_DB="d")
            node.run(status=1, message=message)
            self.assertEqual(os.listdir(node.path(DATA)), [])

    def test_other_commands_do_not_initialize(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        node.run("influxd", "config", message=f'dir = "{DATA}"')
        node.run("-version", message="Tidemark v")
        node.run("sh", "-c", "exit 7", status=7)
        self.assertEqual(os.listdir(node.path(DATA)), [])

    def test_server_that_occupies_the_port_is_not_initialized(self) -> None:
        other = Container(self)
        other.serve()
        node = Container(self, INFLUXDB_DB="mine", INFLUXDB_HTTP_BIND_ADDRESS=f"127.0.0.1:{other.port}")
        node.run(status=1, message="the server failed to start")
        self.assertNotIn("mine", other.query("SHOW DATABASES"))

    def test_https_from_a_config_flag_passes_the_health_check(self) -> None:
        node = Container(self, INFLUXDB_DB="d", INFLUXDB_LOGGING_SUPPRESS_LOGO="true")
        openssl = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=db -keyout -"
        pem = subprocess.run(openssl.split(), capture_output=True, text=True, check=True).stdout
        node.write(f"{CONFIG}/db.pem", pem)
        https = f'[http]\nhttps-enabled = true\nhttps-certificate = "{CONFIG}/db.pem"'
        node.write(f"{CONFIG}/other.conf", INFLUXDB_CONF + https)
        node.serve(f"--config={CONFIG}/other.conf")


class Volumes(unittest.TestCase):
    def test_empty_influxdb_volume_stores_the_data(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        node.mount(INFLUXDB)
        node.write(f"{INIT}/1.iql", INSERT)
        config = node.write(f"{CONFIG}/influxdb.conf", INFLUXDB_CONF + "[http]\nmax-row-limit = 77")
        node.run("influxd", "config", message="max-row-limit = 77")
        node.run("/init-influxdb.sh")
        config.unlink()
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))
        self.assertEqual((os.listdir(node.path(DATA)), os.listdir(node.path(INFLUXDB))), ([], ["tidemark"]))

    def test_volume_may_move_to_the_other_mount_point(self) -> None:
        for old, new in [(INFLUXDB, DATA), (DATA, INFLUXDB)]:
            node = Container(self, INFLUXDB_DB="original")
            if old == INFLUXDB:
                node.mount(old)
            node.run("/init-influxdb.sh")
            del node.variables["INFLUXDB_DB"]
            node.path(old).rename(node.path(new))
            node.mount(old)
            node.serve()
            self.assertIn("original", node.query("SHOW DATABASES"))

    def test_custom_command_gets_the_same_configuration_and_volume(self) -> None:
        for program in ["influxd", "tidemarkd"]:
            node = Container(self, INFLUXDB_ADMIN_USER="admin")
            node.mount(INFLUXDB)
            node.write(f"{CONFIG}/influxdb.conf", INFLUXDB_CONF + "[http]\nauth-enabled = true")
            node.run("sh", "-c", f"{program} config", message="\nauth-enabled = true")
            node.serve("sh", "-c", f"exec {program}")
            self.assertIn("authorization failed", node.query("SHOW DATABASES"))
            self.assertEqual(os.listdir(node.path(DATA)), [])
            node.stop()

    def test_configured_data_directory_holds_everything(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        node.mount(INFLUXDB)
        node.variables["INFLUXDB_DATA_DIR"] = node.localize(f"{INFLUXDB}/mine")
        node.write(f"{INIT}/1.iql", INSERT)
        node.run("/init-influxdb.sh")
        self.assertEqual((os.listdir(node.path(DATA)), os.listdir(node.path(INFLUXDB))), ([], ["mine"]))
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))

    def test_offline_restore_needs_no_temporary_directory(self) -> None:
        source = Container(self, INFLUXDB_DB="d")
        source.write(f"{INIT}/1.iql", INSERT)
        source.mount(INFLUXDB)
        source.write(f"{INIT}/2.sh", f"influxd backup -host 127.0.0.1:{source.port} {INFLUXDB}/backup")
        source.run("/init-influxdb.sh")
        node = Container(self, TMPDIR="/dev/null")
        source.path(f"{INFLUXDB}/backup").rename(node.path(INFLUXDB))
        node.run("influxd", "restore", INFLUXDB)
        source.serve()
        node.run("influxd", "restore", "-host", f"127.0.0.1:{source.port}", INFLUXDB, status=1)
        self.assertRegex(node.log(), "TMPDIR.*-work")

    def test_new_data_directory_does_not_use_the_old_volumes_metadata(self) -> None:
        node = Container(self, INFLUXDB_DB="old")
        node.run("/init-influxdb.sh")
        node.mount(INFLUXDB)
        node.variables.update(INFLUXDB_DB="new", INFLUXDB_DATA_DIR=node.localize(f"{INFLUXDB}/mine"))
        node.run("/init-influxdb.sh", message=f"The data in {DATA} is not used")
        shutil.rmtree(node.path(DATA))
        node.mount(DATA)
        node.serve()
        self.assertIn('[["new"]]', node.query("SHOW DATABASES"))

    def test_backup_inside_the_volume_is_restored_to_that_volume(self) -> None:
        source = Container(self, INFLUXDB_DB="d")
        source.write(f"{INIT}/1.iql", INSERT)
        source.write(f"{INIT}/2.sh", f"influxd backup -host 127.0.0.1:{source.port} {INFLUXDB}/backup")
        source.mount(INFLUXDB)
        source.run("/init-influxdb.sh")
        node = Container(self)
        node.mount(INFLUXDB)
        source.path(f"{INFLUXDB}/backup").rename(node.path(f"{INFLUXDB}/backup"))
        node.run("influxd", "restore", "-work", INFLUXDB, f"{INFLUXDB}/backup")
        self.assertEqual(os.listdir(node.path(DATA)), [])
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))

    def test_data_in_both_volumes_prevents_startup(self) -> None:
        node = Container(self)
        node.write(f"{DATA}/node", "")
        node.write(f"{INFLUXDB}/tidemark/node", "")
        node.run(status=1, message=f"both {DATA} and {INFLUXDB}/tidemark have")

    def test_influxdb_data_is_imported_as_advised_and_never_changed(self) -> None:
        source = Container(self, INFLUXDB_DB="d")
        source.write(f"{INIT}/1.iql", INSERT)
        source.run("/init-influxdb.sh")
        source.mount(INFLUXDB)
        source.run("tidemarkd", "export-influxdb", f"{INFLUXDB}/export")
        node = Container(self, INFLUXDB_DB="unused")
        shutil.copytree(source.path(f"{INFLUXDB}/export"), node.path(INFLUXDB))
        node.path(INFLUXDB).chmod(0o755)
        before = snapshot(node.path(INFLUXDB))
        node.run(status=1, message="--user 0")
        [advice] = re.findall(r"IMAGE (tidemarkd .*)", node.log().replace(node.dir, ""))
        user, node.user = node.user, "0:0"
        node.run(*advice.split())
        node.user = user
        node.write(f"{CONFIG}/influxdb.conf", INFLUXDB_CONF)
        node.serve()
        self.assertIn(ONE_ROW, node.query(COUNT))
        self.assertNotIn("unused", node.query("SHOW DATABASES"))
        self.assertNotIn("incomplete", node.log())
        self.assertEqual(snapshot(node.path(INFLUXDB)), before)


class Cluster(unittest.TestCase):
    def test_maintenance_mode_leaves_the_volume_to_tools(self) -> None:
        node = Container(self, INFLUXDB_DB="d")
        node.run("/init-influxdb.sh")
        node.variables["MAINTENANCE_MODE"] = "yes"
        node.run(status=1, message="must be true or false")
        node.variables["MAINTENANCE_MODE"] = "true"
        node.start()
        node.wait_for_log("the server stays stopped")
        self.assertIn("CREATE DATABASE d", node.execute("tidemarkd", "inspect", "export").stdout)
        self.assertFalse(node.is_healthy())
        node.stop(143)

    def test_cluster_is_initialized_once_with_three_replicas(self) -> None:
        variables = ADMIN | {"INFLUXDB_HTTP_PING_AUTH_ENABLED": "true", "INFLUXDB_DB": "d"}
        nodes = [Container(self, **variables, TIDEMARK_NODES_SHARED_SECRET="s" * 32) for _ in range(3)]
        join = ",".join(node.variables["INFLUXDB_BIND_ADDRESS"] for node in nodes)
        first = nodes[0]
        first.run("/init-influxdb.sh", "-join", join, status=1, message="cannot be used with join")
        first.start("-join", join)
        first.wait_for_log("waiting")
        first.stop(143)
        for node in nodes:
            node.write(f"{INIT}/1.iql", INSERT)
            node.start("-join", join)
        for node in nodes:
            node.wait_for_log("initialization is complete")
        self.assertIn(",3,true]", nodes[1].query("SHOW RETENTION POLICIES ON d"))
        self.assertIn(ONE_ROW, nodes[2].query(COUNT))
        os.kill(first.pid(), signal.SIGHUP)
        first.wait_until(first.is_healthy)
        first.stop()
        shutil.rmtree(first.path(DATA))
        first.mount(DATA)
        first.start("-join", join)
        first.wait_for_log("another node initializes the cluster")
