"""Applies the Containerfile to a Debian root. Arguments: the build context, the root."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

PACKAGING = Path(__file__).resolve().parents[3] / "scripts" / "packaging"


def instructions() -> list[list[str]]:
    """Returns the keyword and the argument of each instruction."""
    lines = (PACKAGING / "Containerfile").read_text().replace("\\\n", "").splitlines()
    return [line.split(" ", 1) for line in lines if line and not line.startswith("#")]


def argument(keyword: str) -> str:
    return next(value for name, value in instructions() if name == keyword)


def command(keyword: str) -> list[str]:
    value = argument(keyword)
    return list(json.loads(value[value.index("[") :]))


def build(context: Path, root: Path) -> None:
    for keyword, value in instructions():
        if keyword == "RUN":
            subprocess.run(["chroot", root, "sh", "-c", value], check=True, stdout=subprocess.DEVNULL)
        elif keyword == "COPY":
            pattern, destination = value.split()
            directory = root / destination.lstrip("/")
            directory.mkdir(parents=True, exist_ok=True)
            for file in context.glob(pattern):
                shutil.copy(file, directory)
        elif keyword not in {"FROM", "USER", "VOLUME", "EXPOSE", "HEALTHCHECK", "ENTRYPOINT", "CMD"}:
            sys.exit(f"the tests do not implement the instruction {keyword}")


if __name__ == "__main__":
    build(Path(sys.argv[1]), Path(sys.argv[2]))
