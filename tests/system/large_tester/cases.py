"""The data, and the large but ordinary requests. Each case returns a digest of its results."""

import gzip
import hashlib
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import urlencode

from system_harness.client import Client

Case = Callable[[Client], str]

JSON, CSV, MESSAGE_PACK = "application/json", "application/csv", "application/x-msgpack"
START = 1704067200
HOSTS = [f"ip-10-{at * 37 % 256}-{at // 250}-{at % 250}.eu-west-1.compute.internal" for at in range(5000)]
ALL = "(" + "|".join(HOSTS).replace(".", r"\.") + ")"
# Each row takes about 100 bytes of MessagePack.
ROWS = 400_000
BATCH_LINES = 5000


class Refused(Exception):
    """The server answered with an error."""


def without_partial_flag(body: bytes) -> bytes:
    """influxd 1.6 marks a complete series of more than 10,000 rows as partial."""
    flag = b"\xa7partial\xc3"
    if body.endswith(flag):
        return body.removesuffix(flag).replace(b"\x84\xa4name", b"\x83\xa4name", 1)
    return body.replace(b',"partial":true', b"")


def query(statement: str, client: Client, accept: str = JSON) -> str:
    form = urlencode({"q": statement, "db": "db", "epoch": "s"}).encode()
    headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": accept}
    status, body = client.exchange("POST", "/query", form, headers)
    # No name or value in the data contains this word.
    if status != 200 or b"error" in body:
        raise Refused(f"{status} {body[max(body.find(b'error'), 0) :][:300]!r}")
    body = without_partial_flag(body)
    if accept == JSON:
        body = json.dumps(json.loads(body), sort_keys=True).encode()
    return f"{len(body)} bytes, {hashlib.sha256(body).hexdigest()[:12]}"


def write(client: Client, lines: list[str], encoding: str = "identity") -> None:
    body = "\n".join(lines).encode()
    headers: dict[str, str] = {}
    if "gzip" in encoding:
        body, headers["Content-Encoding"] = gzip.compress(body, 1), "gzip"
    if "chunked" in encoding:
        body, headers["Transfer-Encoding"] = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body), "chunked"
    status, reply = client.exchange("POST", "/write?db=db&precision=s", body, headers)
    if status != 204:
        raise Refused(f"{status} {reply[:300]!r}")


def load(client: Client) -> None:
    query("CREATE DATABASE db", client)
    # Each anchor excludes another of the last three.
    hosts = [*HOSTS, f"old-{HOSTS[0]}", f"{HOSTS[1]}:9100", "other"]
    for minute in range(5):
        write(client, [f"cpu,host={host} v={at} {START + 60 * minute}" for at, host in enumerate(hosts)])
    fields = ",".join(f"f{at}={at}.25" for at in range(1, 10))
    for first in range(0, ROWS, BATCH_LINES):
        rows = range(first, first + BATCH_LINES)
        write(client, [f"wide,host=host{at % 4} f0={at},{fields} {START + at}" for at in rows])


def large_write(name: str, encoding: str, client: Client) -> str:
    """Writes 24 MB, which is just below the default `max-body-size`, and reads a summary back."""

    def line(at: int) -> str:
        fields = f"usage_user={10 + at % 89}.25,usage_system=3.5,usage_idle=80.75"
        return f"{name},host=host{at % 200:03},region=eu-west-1 {fields} {START + at}"

    write(client, [line(at) for at in range(24_000_000 // (len(line(0)) + 1))], encoding)
    return query(f"SELECT count(usage_idle), sum(usage_user) FROM {name}", client)


def together(cases: list[Case], client: Client) -> str:
    with ThreadPoolExecutor(len(cases)) as threads:
        return "; ".join(dict.fromkeys(threads.map(lambda case: case(client), cases)))


def panel(condition: str, groups: str = "time(1m)", source: str = "cpu") -> Case:
    times = f"time >= {START}s AND time < {START + 300}s"
    condition = condition.replace("ALL", ALL)
    return partial(query, f"SELECT sum(v) FROM {source} WHERE ({condition}) AND {times} GROUP BY {groups}")


def export(rows: int, accept: str) -> Case:
    return partial(query, f"SELECT * FROM wide WHERE time < {START + rows}s", accept=accept)


CASES: dict[str, Case] = {
    "all-exact": panel("host =~ /^ALL$/"),
    "all-suffix": panel("host =~ /ALL$/"),
    "all-prefix": panel("host =~ /^ALL/"),
    "all-anywhere": panel("host =~ /ALL/"),
    "all-port": panel(r"host =~ /^ALL:\d+$/"),
    "all-by-host": panel("host =~ /^(ALL)$/", "time(1m), host"),
    "all-measurements": panel("host =~ /^ALL$/", source="/^(cpu|wide)/"),
    "all-variable": partial(query, f"SHOW TAG VALUES FROM cpu WITH KEY = host WHERE host =~ /^{ALL}/"),
    "all-12-panels": partial(together, [panel("host =~ /^ALL$/"), panel("host =~ /^ALL/")] * 6),
    "1000-conditions": panel(" OR ".join(f"host = '{host}'" for host in HOSTS[:1000])),
    "1000-statements": partial(
        query, ";".join(f"SELECT last(v) FROM cpu WHERE host = '{host}'" for host in HOSTS[:1000])
    ),
    "percentiles": partial(query, "SELECT median(f0), percentile(f0, 99) FROM wide"),
    "distinct": partial(query, "SELECT count(distinct(f0)) FROM wide"),
    "export-json": export(ROWS // 2, JSON),
    "export-csv": export(ROWS // 2, CSV),
    "export-msgpack-20mb": export(ROWS // 2, MESSAGE_PACK),
    "export-msgpack-40mb": export(ROWS, MESSAGE_PACK),
    "export-msgpack-4-clients": partial(together, [export(ROWS // 4, MESSAGE_PACK)] * 4),
    "write-plain": partial(large_write, "plain", "identity"),
    "write-gzip": partial(large_write, "zipped", "gzip"),
    "write-4-clients": partial(
        together, [partial(large_write, f"client{at}", ("identity", "gzip")[at % 2]) for at in range(4)]
    ),
    "write-chunked": partial(
        together, [partial(large_write, "streamed", "chunked"), partial(large_write, "both", "gzip, chunked")]
    ),
}
