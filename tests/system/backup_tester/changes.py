"""The steps that change a cluster. Each applies the same change to the model."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable
from random import Random
from typing import TypeVar

from system_harness.waiting import NotYet, retry

from . import observe
from .cluster import Cluster, Node
from .model import (
    CUT_OFFSET,
    DAY,
    END,
    FIELD_TYPES,
    HOUR,
    PERIOD,
    SHARD_DURATIONS,
    START,
    Entry,
    Point,
    Policy,
    State,
    Value,
)

# Few names and times, so that steps often overwrite, delete and recreate the same things.
DATABASES = ("db1", "db2", "db3")
POLICIES = ("autogen", "rp2", "rp3")
MEASUREMENTS = ("cpu", "mem", "disk")
HOSTS = ("a", "b", "c", "d", "e")
USERS = ("ann", "bob")
# The first and last seconds of shard groups, and times inside them.
TIMES = sorted(t for day in range(START, END, DAY) for t in (day, day + DAY // 2, day + DAY - 1))

Item = TypeVar("Item")


class NotApplicable(Exception):
    """The step needs something that does not exist. It has changed nothing."""


class Journal:
    """The actions of a sequence, and counts for the summary."""

    def __init__(self) -> None:
        self.actions: list[str] = []
        self.counts: Counter[str] = Counter()
        # Every value that has been written to any cluster.
        self.written: defaultdict[Point, set[Value]] = defaultdict(set)


def pick(random: Random, items: list[Item]) -> Item:
    if not items:
        raise NotApplicable
    return random.choice(items)


class Site:
    """A cluster with its model."""

    def __init__(self, cluster: Cluster, subscriber: str, random: Random, journal: Journal) -> None:
        """`subscriber` is the URL to which subscriptions send."""
        self.cluster = cluster
        # Known once the cluster has a snapshot.
        self.id: str | None = None
        # Whether it has lost a node or a file, after which backups may suspect a loss of points.
        self.has_had_damage = False
        # The shards whose only replica was on a removed node.
        self.removed_shards: set[int] = set()
        self.state = State()
        self.drops: Counter[Entry] = Counter()
        # The default policy of each database that has dropped it and has chosen no other.
        self.dropped_defaults: set[Entry] = set()
        self._subscriber = subscriber
        self._random = random
        self._journal = journal

    def steps(self) -> dict[Callable[[], None], float]:
        """Returns the steps with their weights."""
        return {
            self.write: 22,
            self.overwrite: 10,
            self.delete: 6,
            self.drop_series: 3,
            self.drop_measurement: 3,
            self.create_database: 4,
            self.drop_database: 2,
            self.create_policy: 4,
            self.alter_policy: 2,
            self.drop_policy: 2,
            self.expire: 4,
            self.create_user: 2,
            self.drop_user: 0.5,
            self.grant: 4,
            self.revoke: 1,
            self.create_query: 3,
            self.drop_query: 1,
            self.create_subscription: 3,
            self.drop_subscription: 1,
            self.flush: 4,
            self.kill_servers: 3,
        }

    def any_node(self) -> Node:
        return self._random.choice(self.cluster.nodes)

    def check(self) -> None:
        node = self.any_node()
        self.state.check(observe.read_state(node), node.name)

    def write(self) -> None:
        entry = pick(self._random, self.state.entries("policy"))
        first = self._policy(entry).writable_from()
        times = self._random.sample([t for t in TIMES if t >= first], self._random.randint(1, 6))
        measurements = self._random.sample(MEASUREMENTS, self._random.randint(1, 2))
        hosts = self._random.sample(HOSTS, self._random.randint(1, 4))
        self.write_rows(entry, [(m, host, t) for m in measurements for host in hosts for t in times])

    def overwrite(self) -> None:
        """Writes random fields of existing rows."""
        chosen = pick(self._random, sorted(self.state.points))
        entry = Entry("policy", chosen.database, chosen.policy)
        first = self._policy(entry).writable_from()
        rows = {(p.measurement, p.host, p.time) for p in self.state.points if p[:2] == chosen[:2]}
        writable = sorted(row for row in rows if row[2] >= first)
        if not writable:
            raise NotApplicable
        self.write_rows(entry, self._random.sample(writable, min(len(writable), 20)))

    def delete(self) -> None:
        chosen = pick(self._random, sorted(self.state.points))
        start, end = (chosen.time + DAY * self._random.randint(*days) for days in ((-3, 0), (1, 4)))
        hosts = self._random.choice([HOSTS, (chosen.host,)])
        measurements = self._random.choice([MEASUREMENTS, (chosen.measurement,)])
        source = f" FROM {chosen.measurement}" if len(measurements) == 1 else ""
        host = f" AND host = '{chosen.host}'" if len(hosts) == 1 else ""
        self.execute(f"DELETE{source} WHERE time >= {start}s AND time < {end}s{host}", chosen.database)
        self._remove(
            chosen, lambda p: p.measurement in measurements and p.host in hosts and start <= p.time < end
        )

    def drop_series(self) -> None:
        chosen = pick(self._random, sorted(self.state.points))
        self.execute(f"DROP SERIES FROM {chosen.measurement} WHERE host = '{chosen.host}'", chosen.database)
        self._remove(chosen, lambda p: p.measurement == chosen.measurement and p.host == chosen.host)

    def drop_measurement(self) -> None:
        chosen = pick(self._random, sorted(self.state.points))
        self.execute(f"DROP MEASUREMENT {chosen.measurement}", chosen.database)
        self._remove(chosen, lambda p: p.measurement == chosen.measurement)

    def create_database(self, replication: int | None = None) -> None:
        database = self._pick_absent([Entry("database", name) for name in DATABASES])
        name, policy = self._random.choice(POLICIES), self._new_policy()
        policy = policy._replace(replication=replication or policy.replication)
        self.execute(f"CREATE DATABASE {database.database} WITH {clauses(policy)} NAME {name}")
        self.state.metadata[database] = "exists"
        self.state.metadata[Entry("policy", database.database, name)] = policy
        self.state.metadata[Entry("default", database.database)] = name

    def drop_database(self) -> None:
        database = pick(self._random, self.state.entries("database")).database
        self.execute(f"DROP DATABASE {database}")
        self.drops.update(entry for entry in self.state.metadata if entry.database == database)
        self.state.remove_entries(lambda entry: entry.database == database)
        self.update_defaults()
        self.state.remove_points(lambda point: point.database == database)

    def create_policy(self) -> None:
        database = pick(self._random, self.state.entries("database")).database
        entry = self._pick_absent([Entry("policy", database, name) for name in POLICIES])
        self._set_policy("CREATE", entry, self._new_policy())

    def alter_policy(self) -> None:
        """Changes all settings. The new duration expires nothing."""
        self._set_policy("ALTER", pick(self._random, self.state.entries("policy")), self._new_policy())
        self.cluster.wait_until_replicated()

    def drop_policy(self) -> None:
        entry = pick(self._random, self.state.entries("policy"))
        self.execute(f"DROP RETENTION POLICY {entry.name} ON {entry.database}")
        self.drops[entry] += 1
        del self.state.metadata[entry]
        self.state.remove_entries(
            lambda it: it[:2] == ("subscription", entry.database) and it.name.startswith(f"{entry.name}.")
        )
        if self.state.metadata.get(Entry("default", entry.database)) == entry.name:
            del self.state.metadata[Entry("default", entry.database)]
            self.dropped_defaults.add(entry)
        self.state.remove_points(lambda point: point[:2] == (entry.database, entry.name))

    def expire(self) -> None:
        """Shortens a policy so that the first period expires, and waits until its shard groups are gone."""
        cut = START + PERIOD
        chosen = pick(self._random, sorted(point for point in self.state.points if point.time < cut))
        entry = Entry("policy", chosen.database, chosen.policy)
        self._set_policy("ALTER", entry, self._policy(entry)._replace(duration=duration_since(cut)))
        self.state.remove_points(lambda point: point[:2] == chosen[:2] and point.time < cut)

        def check_groups() -> None:
            for node in self.cluster.nodes:
                if any(group[:2] == chosen[:2] and group.end <= cut for group in observe.read_groups(node)):
                    raise NotYet(f"{node.name} lists an expired shard group")

        retry(check_groups)

    def create_user(self) -> None:
        user = self._pick_absent([Entry("user", "", name) for name in USERS])
        role, suffix = self._random.choice([("ordinary", ""), ("admin", " WITH ALL PRIVILEGES")])
        self.execute(f"CREATE USER {user.name} WITH PASSWORD 'secret'{suffix}")
        self.state.metadata[user] = role

    def drop_user(self) -> None:
        user = pick(self._random, self.state.entries("user")).name
        self.execute(f"DROP USER {user}")
        self.state.remove_entries(lambda entry: entry.kind in ("user", "grant") and entry.name == user)

    def grant(self) -> None:
        user = pick(self._random, self.state.entries("user")).name
        database = pick(self._random, self.state.entries("database")).database
        privilege = self._random.choice(["READ", "WRITE", "ALL PRIVILEGES"])
        self.execute(f"GRANT {privilege} ON {database} TO {user}")
        self.state.metadata[Entry("grant", database, user)] = privilege

    def revoke(self) -> None:
        grant = pick(self._random, self.state.entries("grant"))
        self.execute(f"REVOKE ALL PRIVILEGES ON {grant.database} FROM {grant.name}")
        self.state.metadata[grant] = "NO PRIVILEGES"

    def create_query(self) -> None:
        policy = pick(self._random, self.state.entries("policy"))
        query = self._pick_absent([Entry("query", policy.database, name) for name in ("cq1", "cq2")])
        prefix, minutes = f"{policy.database}.{policy.name}", self._random.randint(1, 59)
        # This is the form in which the server lists it. Its input is never written, so it has no results.
        statement = (
            f"CREATE CONTINUOUS QUERY {query.name} ON {query.database} BEGIN "
            f"SELECT mean(f) INTO {prefix}.means FROM {prefix}.idle GROUP BY time({minutes}m) END"
        )
        self.execute(statement)
        self.state.metadata[query] = statement

    def drop_query(self) -> None:
        query = pick(self._random, self.state.entries("query"))
        self.execute(f"DROP CONTINUOUS QUERY {query.name} ON {query.database}")
        del self.state.metadata[query]

    def create_subscription(self) -> None:
        policy = pick(self._random, self.state.entries("policy"))
        entry = self._pick_absent([Entry("subscription", policy.database, f"{policy.name}.copy")])
        mode, where = self._random.choice(["ALL", "ANY"]), f"{policy.database}.{policy.name}"
        self.execute(f"CREATE SUBSCRIPTION copy ON {where} DESTINATIONS {mode} '{self._subscriber}'")
        self.state.metadata[entry] = f"{mode} {self._subscriber}"

    def drop_subscription(self) -> None:
        entry = pick(self._random, self.state.entries("subscription"))
        policy, name = entry.name.split(".")
        self.execute(f"DROP SUBSCRIPTION {name} ON {entry.database}.{policy}")
        del self.state.metadata[entry]

    def flush(self) -> None:
        """Waits until the caches are in TSM files. The following steps then overlap the compactions."""
        if not self.cluster.layout.compacts:
            raise NotApplicable
        self._journal.actions.append("wait until the caches are empty")

        def check_caches() -> None:
            if any(node.metric("cache_rows") for node in self.cluster.nodes):
                raise NotYet("a cache is not empty")

        retry(check_caches)

    def kill_servers(self) -> None:
        nodes = self._random.choice([self.cluster.nodes, [self.any_node()]])
        self._journal.actions.append(f"kill -9 and start {', '.join(node.name for node in nodes)}")
        self.cluster.restart(nodes)

    def execute(self, statement: str, database: str = "") -> None:
        node = self.any_node()
        self._journal.actions.append(f"{node.name}: {statement}" + (f" (on {database})" if database else ""))
        retry(lambda: node.query([statement], database))

    def write_rows(self, policy: Entry, rows: list[tuple[str, str, int]]) -> None:
        lines = []
        for measurement, host, timestamp in rows:
            fields = []
            for field in self._random.sample(list(FIELD_TYPES), self._random.randint(1, 3)):
                kind = FIELD_TYPES[field]
                point = Point(policy.database, policy.name, measurement, host, timestamp, field, kind)
                self.state.points[point], literal = random_value(self._random, kind)
                self._journal.written[point].add(self.state.points[point])
                fields.append(f"{field}={literal}")
            lines.append(f"{measurement},host={host} {','.join(fields)} {timestamp}")
        node = self.any_node()
        path = f"/write?db={policy.database}&rp={policy.name}&precision=s&unsigned=true&consistency=all"
        self._journal.actions.append("\n".join([f"{node.name}: {path}, {len(lines)} lines", *lines]))
        retry(lambda: node.request(path, "\n".join(lines)))
        if len(self.cluster.nodes) > 1:
            # A later write through another node is only guaranteed to win after 10 ms.
            time.sleep(0.01)

    def _remove(self, chosen: Point, condition: Callable[[Point], bool]) -> None:
        """Removes points from all policies of the chosen point's database, as deletes do."""
        self.state.remove_points(lambda point: point.database == chosen.database and condition(point))

    def _pick_absent(self, entries: list[Entry]) -> Entry:
        return pick(self._random, [entry for entry in entries if entry not in self.state.metadata])

    def _policy(self, entry: Entry) -> Policy:
        policy = self.state.policy(entry.database, entry.name)
        assert policy is not None
        return policy

    def _new_policy(self) -> Policy:
        duration = self._random.choice([0, 0, duration_since(START - PERIOD * self._random.randint(1, 9))])
        return Policy(duration, self._random.choice(SHARD_DURATIONS), self._random.randint(1, 3))

    def _set_policy(self, verb: str, entry: Entry, policy: Policy) -> None:
        default = self._random.choice(["", "", " DEFAULT"])
        self.execute(f"{verb} RETENTION POLICY {entry.name} ON {entry.database} {clauses(policy)}{default}")
        self.state.metadata[entry] = policy
        if default:
            self.state.metadata[Entry("default", entry.database)] = entry.name
        self.update_defaults()

    def update_defaults(self) -> None:
        """Makes a dropped default policy the default again if it has returned."""
        metadata = self.state.metadata
        for entry in list(self.dropped_defaults):
            default = Entry("default", entry.database)
            if entry in metadata:
                metadata.setdefault(default, entry.name)
            if default in metadata or Entry("database", entry.database) not in metadata:
                self.dropped_defaults.remove(entry)


def duration_since(period_start: int) -> int:
    """Returns a duration of whole hours that expires the shard groups before a period."""
    return (int(time.time()) - period_start - CUT_OFFSET) // HOUR * HOUR


def clauses(policy: Policy) -> str:
    duration = f"{policy.duration // HOUR}h" if policy.duration else "INF"
    return (
        f"DURATION {duration} REPLICATION {policy.replication} SHARD DURATION {policy.shard_duration // DAY}d"
    )


def random_value(random: Random, kind: str) -> tuple[Value, str]:
    """Returns a value and its line protocol. Most integers would not survive a conversion to float."""
    number = random.getrandbits(random.choice([8, 64]))
    match kind:
        case "float":
            return number / 7, repr(number / 7)
        case "integer":
            return -(number // 2), f"{-(number // 2)}i"
        case "unsigned":
            return number, f"{number}u"
        case "string":
            return f'é "{number}"', f'"é \\"{number}\\""'
        case _:
            return number % 2 == 0, str(number % 2 == 0)
