"""Loopback ports that concurrent testers do not take from each other."""

import socket
from contextlib import suppress

# Linux gives the ports from here on to outgoing connections, which could take that of a killed node.
EPHEMERAL_PORTS_START = 32768


def reserve_ports(first: int, count: int) -> tuple[socket.socket, range]:
    """Finds free ports. Until the socket is closed, calls with the same arguments skip them."""
    for block in range(first, EPHEMERAL_PORTS_START - count, count + 1):
        ports = range(block + 1, block + 1 + count)
        with suppress(OSError), socket.create_server(("127.0.0.1", block)) as reservation:
            for port in ports:
                socket.create_server(("127.0.0.1", port)).close()
            return reservation.dup(), ports
    raise OSError(f"no {count + 1} consecutive ports are free from {first} on")
