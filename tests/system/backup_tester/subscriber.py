"""The destination of all subscriptions of a sequence."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# How soon the listener notices that it should stop, in seconds.
POLL_INTERVAL = 0.05


@contextmanager
def receive(port: int) -> Iterator[list[str]]:
    """Accepts writes on a loopback port. Yields a list to which it appends the measurement of each line."""
    measurements: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            measurements.extend(line.partition(",")[0] for line in body.splitlines())
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_arguments: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[POLL_INTERVAL], daemon=True).start()
        try:
            yield measurements
        finally:
            server.shutdown()
