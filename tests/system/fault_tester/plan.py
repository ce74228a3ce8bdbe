"""Derives a run's cluster shape and faults from its seed."""

import random
from dataclasses import dataclass

KINDS = ("kill", "pause", "partition", "hints", "wipe", "rollback", "replace", "remove")
DESTRUCTIVE_KINDS = ("wipe", "rollback", "replace", "remove")
DIRECTORIES = ("meta", "data", "wal")


@dataclass(frozen=True)
class Fault:
    kind: str
    # One node, or the smaller side of a partition.
    nodes: tuple[int, ...]
    # Seconds from the start of the round.
    delay: float
    duration: float
    # The directories that a wipe or rollback affects.
    directories: tuple[str, ...]


@dataclass(frozen=True)
class Plan:
    seed: int
    nodes: int
    replicas: int
    # The cluster must recover after each round.
    rounds: tuple[tuple[Fault, ...], ...]


def make_plan(seed: int, nodes: int | None, kinds: list[str], overlap: bool, rounds: int) -> Plan:
    rng = random.Random(seed)
    # Drawn even if it is not used, so that `--nodes` with the same count gives the same plan.
    drawn_nodes = rng.choice((3, 5))
    nodes = nodes or drawn_nodes
    replicas = rng.choice((2, 3))
    faults = tuple(make_round(rng, nodes, replicas, kinds, overlap) for _ in range(rounds))
    return Plan(seed, nodes, replicas, faults)


def make_round(
    rng: random.Random, nodes: int, replicas: int, kinds: list[str], overlap: bool
) -> tuple[Fault, ...]:
    """Returns faults that leave a majority of the voters and one replica of each shard with their disks."""
    numbers = range(1, nodes + 1)
    minority = nodes // 2
    expendable = rng.sample(numbers, min(minority, replicas - 1))
    count = rng.randint(2, 4) if overlap else 1
    # Use each kind once before repeating any.
    chosen = rng.sample(kinds, min(count, len(kinds))) + rng.choices(kinds, k=max(0, count - len(kinds)))
    faults = []
    delay = 0.0
    for kind in chosen:
        candidates = expendable if kind in DESTRUCTIVE_KINDS else list(numbers)
        victims = rng.sample(candidates, rng.randint(1, minority) if kind == "partition" else 1)
        subset = rng.sample(DIRECTORIES, rng.randint(1, len(DIRECTORIES)))
        directories = tuple(name for name in DIRECTORIES if name in subset)
        duration = rng.uniform(1, 10)
        faults.append(Fault(kind, tuple(sorted(victims)), delay, duration, directories))
        # The next fault begins during this one, or during the recovery from it.
        delay += rng.uniform(0, duration + 1)
    return tuple(faults)
