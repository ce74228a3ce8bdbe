"""Writes bodies with ten integer fields to a server that runs under callgrind.

Profiling starts after the first quarter of the bodies. If TIMES is given, profiles queries instead of
writes: each query runs TIMES times, after the cache has been flushed to TSM files.

  bench/bodies.py PORT PID HOSTS BODIES ROWS [TIMES]
"""
import random
import subprocess
import sys
import time
import urllib.parse

import harness  # puts system_harness on the path
from system_harness.client import Client

port, pid, hosts, bodies, rows, *times = map(int, sys.argv[1:])
TAGS = ('region=eu-central-1,datacenter=eu-central-1a,os=Ubuntu16.10,arch=x86,'
        'team=SF,service=6,service_version=0')
FIELDS = ['user', 'system', 'idle', 'nice', 'iowait', 'irq', 'softirq', 'steal', 'guest', 'guest_nice']
QUERIES = [
    "SELECT max(usage_user) FROM cpu WHERE hostname = 'host_7' AND {span} GROUP BY time(1m)",
    "SELECT max(*) FROM cpu WHERE hostname =~ /host_1./ AND {span} GROUP BY time(1h)",
    'SELECT mean(*) FROM cpu WHERE {span} GROUP BY time(1h), hostname',
    'SELECT * FROM cpu WHERE usage_user > 90 AND {span}',
    'SELECT * FROM cpu GROUP BY hostname ORDER BY time DESC LIMIT 1',
    'SELECT max(usage_user), mean(usage_user), count(usage_user) FROM cpu',
]


def set_profiling(state):
    subprocess.run(['callgrind_control', '-i', state, str(pid)],
                   stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


def get(path):
    status, text = connection.request('GET', path)
    assert status == 200 and '"error"' not in text, text[:500]
    return text


random.seed(7)
values = [[50] * len(FIELDS) for _ in range(hosts)]
connection = Client(f'127.0.0.1:{port}', keep_alive=True)
for body in range(bodies):
    if body == bodies // 4 and not times:
        set_profiling('on')
    lines = []
    for row in range(body * rows, (body + 1) * rows):
        host = row % hosts
        values[host] = [min(100, max(0, value + random.randint(-2, 2))) for value in values[host]]
        fields = ','.join(f'usage_{name}={value}i' for name, value in zip(FIELDS, values[host]))
        timestamp = f'{1700000000 + row // hosts * 10}000000000'
        lines.append(f'cpu,hostname=host_{host},rack={host % 100},{TAGS} {fields} {timestamp}')
    status, text = connection.request('POST', '/write?db=d', '\n'.join(lines))
    assert status == 204, text
if times:
    while any(line.startswith('tidemark_cache_rows{') and not line.endswith(' 0')
              for line in get('/metrics').splitlines()):
        time.sleep(1)
    span = f'time >= 1700000000s AND time < {1700000000 + bodies * rows // hosts * 10}s'
    paths = ['/query?db=d&q=' + urllib.parse.quote(query.format(span=span)) for query in QUERIES]
    # The first run is a warm-up that opens files.
    for run in range(times[0] + 1):
        if run == 1:
            set_profiling('on')
        for path in paths:
            get(path)
set_profiling('off')
