"""Mock pods for Prometheus to scrape, in generations that replace each other.

No value is -0, because Prometheus sends that as 0.
"""

import json
import math
from collections import Counter
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from system_harness.protobuf import delimited, double, integer, varint
from system_harness.waiting import TIMEOUT, wait_for

from .servers import Json, serve

PODS = 3
NATIVE_HISTOGRAM = "native_latency_seconds"
PROTOBUF = "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited"
# Each pod fails one scrape in this many, which ends all its series for a moment.
FAILURE_PERIOD = 11
READINGS = ("1.5", "NaN", "2.25", "+Inf", "+Inf", "-3", "-Inf", "0", "NaN", "NaN", "5e-324", "1.7e308", "7")


def exposition(pod: int, scrape: int) -> str:
    lines = [
        # Without stale markers, a join finds several versions for one pod.
        f'app_info{{version="v{scrape // 5}"}} 1',
        "memory_bytes 100",
        f'requests_total{{code="200"}} {scrape * (pod + 3)}',
        # This counter resets.
        f'requests_total{{code="500"}} {scrape % 7}',
        f"reading {READINGS[(scrape + pod) % len(READINGS)]}",
        # A series without a finite sample must add no column to its measurement.
        'reading{sensor="broken"} NaN',
        f"noise {math.sin(scrape + pod)!r}",
        # A summary without observations.
        'idle_seconds{quantile="0.5"} NaN',
        'idle_seconds{quantile="0.99"} NaN',
        "idle_seconds_sum 0",
        "idle_seconds_count 0",
        # Ordering these by their values for all label names differs from ordering them by label set.
        "mixed 1",
        'mixed{a="2"} 2',
        'mixed{a="1",b="2"} 3',
        'mixed{b="1"} 4',
        'mixed{b="1",z="1"} 5',
        'mixed{z="a b,c=d"} 6',
        'mixed{z="é"} 7',
        # A series key can hold neither a trailing backslash nor a line break.
        'mixed{z="C:"} 13',
        r'mixed{z="C:\\"} 14',
        r'mixed{z="\\"} 15',
        r'mixed{z="a\nb"} 16',
        r'mixed{z="a\\nb"} 17',
        # Uppercase names sort before `__name__`, so these metrics interleave.
        'gpu_load{UUID="a"} 8',
        'gpu_load{UUID="b"} 9',
        'gpu_watts{UUID="a"} 10',
        'gpu_watts{Hostname="h",UUID="b"} 11',
        "gpu_watts 12",
    ]
    for rank, bound in enumerate(("0.1", "0.5", "2.5", "+Inf"), 1):
        lines.append(f'latency_seconds_bucket{{le="{bound}"}} {scrape * rank + rank * (scrape // 3)}')
    if scrape % 8 < 3:
        lines.append(f"batch_running {scrape}")
    return "\n".join(lines) + "\n"


def native_histogram(scrape: int) -> bytes:
    """Returns an `io.prometheus.client.MetricFamily` whose histogram has one bucket."""
    count, total, zero_threshold = integer(1, scrape), double(2, scrape), double(6, 1e-9)
    span, delta = delimited(12, integer(2, 1)), integer(13, 2 * scrape)
    metric = delimited(7, count + total + zero_threshold + span + delta)
    family = delimited(1, NATIVE_HISTOGRAM.encode()) + integer(3, 4) + delimited(4, metric)
    return varint(len(family)) + family


class Targets:
    def __init__(self, stack: ExitStack, root: Path) -> None:
        self._file = root / "targets.json"
        self._scrapes = scrapes = Counter[str]()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                name = self.path[1:]
                scrapes[name] += 1
                if name == "native":
                    content_type, body = PROTOBUF, native_histogram(scrapes[name])
                else:
                    content_type = "text/plain; version=0.0.4"
                    body = exposition(int(name), scrapes[name]).encode()
                self.send_response(200 if scrapes[name] % FAILURE_PERIOD else 500)
                self.send_header("Content-Type", content_type)
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._address = serve(stack, Handler)
        self.roll_out(0)

    def scrape_config(self) -> Json:
        discovery = [{"files": [str(self._file)]}]
        return {"job_name": "app", "scrape_interval": "250ms", "file_sd_configs": discovery}

    def roll_out(self, generation: int) -> None:
        self._pods = [str(pod) for pod in range(generation * PODS, (generation + 1) * PODS)]
        pods = [{"__metrics_path__": f"/{pod}", "instance": f"pod-{pod}"} for pod in self._pods]
        self._publish([*pods, {"__metrics_path__": "/native", "job": "native"}])

    def remove_all(self) -> None:
        self._publish([])

    def wait_until_scraped(self) -> None:
        """Returns once every current pod has failed a scrape and recovered."""

        def is_scraped() -> bool:
            return all(self._scrapes[pod] > FAILURE_PERIOD + 2 for pod in self._pods)

        wait_for("scrapes of the new pods", is_scraped, TIMEOUT, 0.1)

    def _publish(self, targets: list[dict[str, str]]) -> None:
        new = self._file.with_suffix(".new")
        new.write_text(json.dumps([{"targets": [self._address], "labels": labels} for labels in targets]))
        new.replace(self._file)
