"""Becomes a tidemarkd or an influxd, so that a shell script can use this process's ID for the server."""

import argparse
import os
import signal
from pathlib import Path

from harness import MeasuredServer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--settings", default="", help="further [data] keys, followed by other sections")
    parser.add_argument("directory", type=Path, help="holds the metadata, the data and the WAL")
    parser.add_argument("port", type=int, help="the HTTP port on 127.0.0.1")
    parser.add_argument("rpc_port", type=int)
    parser.add_argument("program", nargs=argparse.REMAINDER, help="the binary, after any wrapper command")
    options = parser.parse_args()
    server = MeasuredServer(options.directory, options.port, options.rpc_port, options.settings)
    # Python ignores these signals, and the server would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    command = server.command(*options.program)
    os.execvpe(command[0], tuple(command), server.process_environment())


if __name__ == "__main__":
    main()
