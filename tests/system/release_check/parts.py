"""The parts of the release check, and their lengths."""

from dataclasses import dataclass, replace
from enum import IntEnum

# The seeds of the simulations differ from those of scripts/test.
FIRST_SEED = 10001


class Lane(IntEnum):
    """The lanes run at the same time, and each runs its parts in order. The value is the niceness."""

    # Clusters that mostly wait, but have time limits.
    TIMED = 0
    SERVERS = 10
    # Builds, and tests in virtual time.
    BATCH = 19


@dataclass(frozen=True)
class Shares:
    count: int
    # The argument of each share, in seeds or seconds. Together they make the default length.
    length: int
    # The variable that sets the first seed, unless each run chooses a new one.
    seed_variable: str | None = None


@dataclass(frozen=True)
class Part:
    name: str
    lane: Lane
    # A Bash command, in which `$TARGET_DIR` is Cargo's target directory.
    command: str
    # An earlier part whose files this one uses.
    needs: str | None = "build"
    # The exit status that means correct results, but a missed performance goal.
    slow_status: int | None = None
    # What `--short` appends to the command.
    short_arguments: str = ""
    # A full run divides a part of several hours, so that an interruption loses only one share.
    shares: Shares | None = None

    @property
    def hours_max(self) -> int:
        """A part that hangs must not block its lane forever. Only one that can be shortened may take days."""
        return 72 if self.short_arguments else 3


def long(name: str, lane: Lane, short: str = "", setting: str = "", shares: Shares | None = None) -> Part:
    """Returns a part of scripts/test-long at its default length. `short` has the arguments of a short run."""
    command = f"{setting} scripts/test-long {name}".strip()
    return Part(name, lane, command, short_arguments=short, shares=shares)


def simulation(name: str, short: str, seed_variable: str, is_divided: bool = False) -> Part:
    shares = Shares(8, 2500, seed_variable) if is_divided else None
    return long(name, Lane.BATCH, short, f"{seed_variable}={FIRST_SEED}", shares)


def arm64(name: str, steps: str, short: str = "") -> Part:
    """These builds have their own directory, because they lock it."""
    command = f"CARGO_TARGET_DIR=$TARGET_DIR/arm64 scripts/test-long arm64 {steps}"
    return Part(name, Lane.BATCH, command, None, short_arguments=short)


def packaged(name: str, lane: Lane, command: str, short: str = "", slow_status: int | None = None) -> Part:
    """Returns a part that tests the programs that are released."""
    command = f"TIDEMARK_BINARY=$TARGET_DIR/dist/tidemarkd {command}"
    return Part(name, lane, command, "dist", slow_status, short)


def shortened(part: Part) -> Part:
    return replace(part, command=f"{part.command} {part.short_arguments}".strip(), short_arguments="")


def divided(part: Part) -> list[Part]:
    """Returns the shares of a part, such as `sim.1` and `sim.2`, or else the part itself."""
    if (shares := part.shares) is None:
        return [part]
    parts = []
    for index in range(shares.count):
        seed = f"{shares.seed_variable}={FIRST_SEED + index * shares.length} " if shares.seed_variable else ""
        command = f"{seed}scripts/test-long {part.name} {shares.length}"
        parts.append(replace(part, name=f"{part.name}.{index + 1}", command=command, shares=None))
    return parts


PARTS = [
    Part("build", Lane.SERVERS, "cargo test --workspace --features sim --locked --no-run", None),
    Part("dist", Lane.BATCH, "scripts/package --archive 2.28", None),
    long("faults", Lane.TIMED, "--seeds 1-10"),
    Part("faults-long", Lane.TIMED, "scripts/test-long faults --seeds 11 --nodes 5 --rounds 10"),
    long("partitions", Lane.TIMED, "10"),
    long("upgrade", Lane.TIMED),
    long("overload", Lane.TIMED),
    long("applications", Lane.TIMED),
    long("prometheus", Lane.TIMED),
    long("migration", Lane.TIMED, "2"),
    long("edge", Lane.TIMED),
    long("starts", Lane.TIMED),
    long("soak", Lane.TIMED, "--minutes 3"),
    packaged("container", Lane.TIMED, "scripts/test-long container"),
    packaged("container-uring", Lane.TIMED, "scripts/test-long container --allow-io-uring -k test_image"),
    packaged("clients", Lane.TIMED, "scripts/checks/test-clients"),
    packaged("restarts", Lane.TIMED, "scripts/test-long restarts", "--restarts 1"),
    packaged("large", Lane.TIMED, "scripts/test-long large", "--mebibytes 256 512 --cores 4"),
    packaged("lifecycle", Lane.TIMED, "scripts/test-long lifecycle", "--megabytes 100", slow_status=3),
    long("kill", Lane.SERVERS, "30"),
    long("power", Lane.SERVERS, "3"),
    long("full", Lane.SERVERS),
    long("sysfs", Lane.SERVERS),
    long("ownership", Lane.SERVERS),
    long("backup", Lane.SERVERS, "5"),
    long("moves", Lane.SERVERS, "10"),
    long("s3", Lane.SERVERS),
    long("sequences", Lane.SERVERS, "60"),
    long("year", Lane.SERVERS, "--every 5"),
    Part("influxql", Lane.SERVERS, "scripts/checks/differential 7-20"),
    Part("influxql-cluster", Lane.SERVERS, "COPIES=2 DOWN=1 scripts/checks/differential 21-24"),
    Part("conformance", Lane.SERVERS, "scripts/checks/conformance cluster"),
    long("fuzz", Lane.SERVERS, "10", shares=Shares(10, 60)),
    long("properties", Lane.SERVERS, "1"),
    long("released", Lane.SERVERS),
    long("epoll", Lane.SERVERS, "30"),
    packaged("package", Lane.SERVERS, "scripts/checks/test-package"),
    packaged("archive", Lane.SERVERS, "scripts/checks/test-archive"),
    packaged("sql", Lane.SERVERS, "scripts/test-long sql"),
    Part("test", Lane.SERVERS, "scripts/test --all"),
    simulation("restores", "500", "TIDEMARK_RESTORE_SEED"),
    simulation("raft", "500", "TIDEMARK_RAFT_SEED"),
    simulation("clusters", "300", "TIDEMARK_CLUSTER_SEED", is_divided=True),
    simulation("sim", "100", "TIDEMARK_SIM_SEED", is_divided=True),
    long("laws", Lane.BATCH, "10000"),
    long("model", Lane.BATCH),
    arm64("arm64", "released pages package conformance"),
    arm64("arm64-kernels", "kernel kernel-16k"),
    arm64("arm64-units", "unit"),
    arm64("arm64-engine", "engine", "-- formats:: portability:: crash:: export:: field_types:: overwrites::"),
    Part("unstable", Lane.BATCH, "scripts/test-long unstable", None),
    Part("deny", Lane.BATCH, "scripts/test-long deny", None),
    Part("miri", Lane.BATCH, "scripts/test-long miri", None, short_arguments="small"),
]
