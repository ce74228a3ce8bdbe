"""Uses each client as its documentation does, against the empty server at CLIENTS_PORT."""

import os
import unittest
from datetime import UTC, datetime
from typing import Any

import influxdb as v1  # type: ignore[import-not-found]
import influxdb_client as v2  # type: ignore[import-not-found]
import influxdb_client_3 as v3  # type: ignore[import-not-found]

PORT = int(os.environ["CLIENTS_PORT"])
URL = f"http://127.0.0.1:{PORT}"
USER, PASSWORD = "admin", "secret"
TOKEN = f"{USER}:{PASSWORD}"


def setUpModule() -> None:
    with v1.InfluxDBClient("127.0.0.1", PORT) as client:
        client.create_user(USER, PASSWORD, admin=True)


class DatabaseTest(unittest.TestCase):
    """Gives each test a database with the retention policies `autogen` and `long`."""

    def setUp(self) -> None:
        self.database = self.id().rpartition(".")[2]
        self.admin = self.enterContext(v1.InfluxDBClient("127.0.0.1", PORT, USER, PASSWORD, self.database))
        self.admin.create_database(self.database)
        self.admin.create_retention_policy("long", "INF", 1)

    def write(self, lines: list[str], policy: str = "autogen") -> None:
        self.admin.write_points(lines, "s", retention_policy=policy, protocol="line", consistency="all")

    def create_token(self) -> str:
        """Returns the token `device` of a user that has the database's name, and may only append to it."""
        self.admin.create_user(self.database, PASSWORD)
        self.admin.grant_privilege("APPEND", self.database, self.database)
        return str(self.column(f"CREATE TOKEN device FOR {self.database}", "token")[0])

    def drop_token(self) -> None:
        self.admin.query(f"DROP TOKEN device FOR {self.database}", method="POST")

    def column(self, query: str, name: str) -> list[Any]:
        return [point[name] for point in self.admin.query(query, epoch="s", method="POST").get_points()]


class Version1(DatabaseTest):
    def test_schema_is_filtered_by_key_and_policy(self) -> None:
        self.write(["m,host=a,region=x v=1 1"])
        self.write(["m,host=b v=1 1"], "long")
        self.assertEqual(self.column("SHOW TAG VALUES FROM long.m WITH KEY = host", "value"), ["b"])
        self.assertEqual(self.column("SHOW TAG KEYS WITH KEY =~ /^r/", "tagKey"), ["region"])

    def test_stored_sketches_are_merged(self) -> None:
        self.write([f'm,host={at % 7} id="{at % 90}" {at}' for at in range(120)], "long")
        windows = "FROM long.m WHERE time >= 0 AND time < 2m GROUP BY time(1m)"
        self.assertEqual(self.column(f"SELECT sum_hll(id) AS s INTO sketches {windows}", "written"), [2])
        self.assertEqual(self.column("SELECT count_hll(s) AS n INTO counts FROM sketches", "written"), [2])
        self.assertEqual(self.column("SELECT n FROM counts", "n"), [60, 60])
        self.assertEqual(self.column("SELECT count_hll(merge_hll(s)) AS n FROM sketches", "n"), [90])
        self.assertTrue(self.column(f"EXPLAIN SELECT count_hll(sum_hll(id)) {windows}", "QUERY PLAN"))


class Version2(DatabaseTest):
    def setUp(self) -> None:
        super().setUp()
        self.client = self.enterContext(v2.InfluxDBClient(URL, TOKEN, org="any name"))

    def test_bucket_lifecycle(self) -> None:
        buckets, name = self.client.buckets_api(), f"{self.database}/one week"
        self.assertIsNone(buckets.find_bucket_by_name(name))
        rule = v2.BucketRetentionRules(every_seconds=604800)
        bucket = buckets.create_bucket(bucket_name=name, retention_rules=rule)
        self.assertEqual(buckets.find_bucket_by_id(bucket.id), bucket)
        self.assertEqual(buckets.find_bucket_by_name(name), bucket)
        self.assertEqual(list(buckets.find_buckets_iter(limit=2)), buckets.find_buckets().buckets)

        bucket.name = f"{self.database}/two days"
        bucket.retention_rules[0].every_seconds = 172800
        bucket = buckets.update_bucket(bucket)
        durations = {policy["name"]: policy["duration"] for policy in self.admin.get_list_retention_policies()}
        self.assertEqual(durations, {"autogen": "0s", "long": "0s", "two days": "48h0m0s"})
        buckets.delete_bucket(bucket)
        self.assertIsNone(buckets.find_bucket_by_name(bucket.name))

    def test_plain_bucket_is_created_mapped_and_written(self) -> None:
        buckets, mappings = self.client.buckets_api(), v2.DBRPsService(self.client.api_client)
        bucket = buckets.create_bucket(bucket_name="garden")
        self.assertEqual(buckets.find_bucket_by_name("garden").name, "garden")
        mappings.post_dbrp(v2.DBRPCreate(bucket_id=bucket.id, database="garden", retention_policy="autogen"))
        bucket = buckets.find_bucket_by_name("garden")
        self.assertEqual([it.database for it in mappings.get_dbr_ps(bucket_id=bucket.id).content], ["garden"])
        with self.client.write_api() as writer:
            writer.write("garden", record="m v=7u")
        self.assertEqual(self.column("SELECT v FROM garden.autogen.m", "v"), [7])
        buckets.delete_bucket(bucket)
        self.assertIsNone(buckets.find_bucket_by_name("garden"))

    def test_token_appends_until_it_is_dropped(self) -> None:
        client = self.enterContext(v2.InfluxDBClient(URL, self.create_token(), org="any name"))
        writer = self.enterContext(client.write_api(v2.client.write_api.SYNCHRONOUS))
        writer.write(self.database, record="m v=1 1")
        start, stop = datetime.fromtimestamp(0, UTC), datetime.now(UTC)
        with self.assertRaisesRegex(v2.rest.ApiException, r"\(403\)"):
            client.delete_api().delete(start, stop, '_measurement="m"', self.database)
        self.drop_token()
        with self.assertRaisesRegex(v2.rest.ApiException, r"\(401\)"):
            writer.write(self.database, record="m v=2 2")
        self.assertEqual(self.column("SELECT v FROM m", "v"), [1])

    def test_flux_is_refused_with_the_reason(self) -> None:
        with self.assertRaisesRegex(v2.rest.ApiException, "Flux is not supported"):
            self.client.query_api().query("buckets()")

    def test_delete_affects_one_bucket(self) -> None:
        bucket, lines = f"{self.database}/long", ["m,host=a v=1 1", "m,host=b v=2 2"]
        self.write(lines)
        with self.client.write_api() as writer:
            writer.write(bucket, record=lines, write_precision="s")
        start, stop = datetime.fromtimestamp(0, UTC), datetime.now(UTC)
        with self.assertRaisesRegex(v2.rest.ApiException, "invalid delete predicate"):
            self.client.delete_api().delete(start, stop, '_field="v"', bucket)
        self.client.delete_api().delete(start, stop, '_measurement="m" AND host="a"', bucket)
        self.assertEqual(self.column("SELECT v FROM long.m", "v"), [2])
        self.assertEqual(self.column("SELECT v FROM m", "v"), [1, 2])


class Version3(DatabaseTest):
    def connect(self, token: str = TOKEN, **options: Any) -> Any:
        return self.enterContext(v3.InfluxDBClient3(host=URL, token=token, database=self.database, **options))

    def test_token_writes_on_both_routes_until_it_is_dropped(self) -> None:
        token = self.create_token()
        clients = [self.connect(token), self.connect(token, write_use_v2_api=False, auth_scheme="Bearer")]
        for second, client in enumerate(clients):
            client.write(f"m v=1 {second}", write_precision="s")
        self.drop_token()
        for client in clients:
            with self.assertRaisesRegex(Exception, "authorization failed"):
                client.write("m v=2 5", write_precision="s")
        self.assertEqual(self.column("SELECT v FROM m", "time"), [0, 1])

    def test_default_route_accepts_points(self) -> None:
        self.connect().write(v3.Point("m").field("v", 1).time(5, "s"))
        self.assertEqual(self.column("SELECT v FROM m", "time"), [5])

    def test_default_route_accepts_unsigned_and_explains_errors(self) -> None:
        self.connect().write("m v=7u")
        with self.assertRaisesRegex(Exception, "missing field value"):
            self.connect().write("m v=")
        self.assertEqual(self.column("SELECT v FROM m", "v"), [7])

    def test_v3_route_accepts_bearer_gzip_and_no_sync(self) -> None:
        client = self.connect(write_use_v2_api=False, auth_scheme="Bearer", enable_gzip=True)
        client.write("m v=1u 5000", write_precision="ms", no_sync=True)
        self.assertEqual(self.column("SELECT v FROM m", "time"), [5])

    def test_errors_name_the_rejected_line(self) -> None:
        self.write(["m v=1 1"])
        for accept_partial, invalid, stored in [(False, "m v=true 3", []), (True, "m v=", [2])]:
            client = self.connect(write_use_v2_api=False, write_accept_partial=accept_partial)
            with self.assertRaises(v3.exceptions.InfluxDBPartialWriteError) as raised:
                client.write(["m w=2 2", invalid])
            lines = [(line.line_number, line.original_line) for line in raised.exception.line_errors]
            self.assertEqual(lines, [(2, invalid)])
            self.assertEqual(self.column("SELECT w FROM m", "w"), stored)
