"""Clients that check every answer, and clients that leave at any point of a request."""

import contextlib
import random
import socket
import struct
import time

from system_harness.client import Client, first_result, named_rows, query_path

# A request of a patient client that takes longer has stalled.
STALL_SECONDS = 10
ARCHIVED_POINTS = 100_000
LARGE_QUERY = query_path("SELECT * FROM m", db="archive", chunked="true")
SMALL_QUERY = query_path("SELECT max(v) FROM m WHERE host = 'h1'", db="archive")


class Violation(Exception):
    """The server did something wrong."""


def expect(client: Client, method: str, path: str, body: str | None, expected: int) -> str:
    status, text = client.request(method, path, body)
    if status != expected:
        raise Violation(f"{method} {path}: {status} {text}")
    return text


def write_and_verify(address: str, name: int, until: float) -> tuple[int, float]:
    """Writes points and counts them. Returns the number of requests, and the slowest one's seconds."""
    client, points, slowest = Client(address, STALL_SECONDS, keep_alive=True), 0, 0.0
    count = query_path(f"SELECT count(v) FROM patient WHERE client = '{name}'", db="live")
    while time.monotonic() < until:
        points, started = points + 1, time.monotonic()
        expect(client, "POST", "/write?db=live", f"patient,client={name} v=1 {points}", 204)
        written = time.monotonic()
        rows = named_rows(first_result(expect(client, "GET", count, None, 200)))
        if [row["count"] for row in rows] != [points]:
            raise Violation(f"client {name} wrote {points} points, but read {rows}")
        slowest = max(slowest, written - started, time.monotonic() - written)
        time.sleep(0.02)
    client.disconnect()
    return 2 * points, slowest


def random_request(rng: random.Random) -> bytes:
    if rng.random() < 0.5:
        path = rng.choices(["/ping", SMALL_QUERY, LARGE_QUERY], [10, 10, 1])[0]
        return f"GET {path} HTTP/1.1\r\nHost: soak\r\n\r\n".encode()
    lines = rng.choices([1, 30, 5000], [20, 10, 1])[0]
    body = "".join(f"rude,host=h{line % 50} v=1 {line}\n" for line in range(lines))
    return f"POST /write?db=live HTTP/1.1\r\nHost: soak\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def abandon_request(address: str, rng: random.Random) -> None:
    host, _, port = address.rpartition(":")
    data = b"".join(random_request(rng) for _ in range(rng.choice([1, 1, 3])))
    with socket.create_connection((host, int(port)), STALL_SECONDS) as peer:
        # The server may also close first, such as after half of a request.
        with contextlib.suppress(OSError):
            peer.settimeout(0.2)
            peer.sendall(data if rng.random() < 0.7 else data[: rng.randrange(len(data))])
            if rng.random() < 0.3:
                peer.shutdown(socket.SHUT_WR)
            if rng.random() < 0.3:
                peer.recv(rng.choice([1, 100, 100_000]))
            time.sleep(rng.choices([0, 0.0002, 0.002, 0.2], [10, 10, 10, 1])[0])
        if rng.random() < 0.5:
            # Closing then sends a reset.
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def abandon_requests(address: str, seed: str, until: float) -> int:
    """Returns the number of connections."""
    rng, connections = random.Random(seed), 0
    while time.monotonic() < until:
        abandon_request(address, rng)
        connections += 1
        time.sleep(0.02)
    return connections
