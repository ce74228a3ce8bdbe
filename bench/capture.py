"""Counts the traffic between nodes, by reading the packets of the loopback interface. Needs root.

The kernel queues the packets until the measurement has ended, so it changes no timing, as a relay would.
docs/internals/protocol/between-nodes.md specifies the frames. TLS would hide them.
"""

import socket
import struct
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

ETH_P_IP, SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 0x800, 33, 263, 6
# The most that Linux allows. Only queued packets use memory.
QUEUE_BYTES = 2**30 - 1
PACKET_BYTES_MAX = 2**16 + 100
HELLO_BYTES, PROOF_BYTES, FRAME_HEADER_BYTES, CALL = 88, 32, 24, 1


@dataclass
class Traffic:
    """Both directions of all connections to the RPC ports."""

    # Includes the IP and TCP headers, and acknowledgments.
    size: int = 0
    # The number of RPCs by method number.
    calls: Counter[int] = field(default_factory=Counter)


def methods(segments: dict[int, bytes]) -> Iterator[int]:
    """Takes a client's TCP segments by sequence number, and yields the method of each call."""
    origin, data = next(iter(segments)), bytearray()
    # Sequence numbers wrap around, and segments may be repeated or out of order.
    ordered = sorted(((number - origin + 2**31) % 2**32, payload) for number, payload in segments.items())
    for position, payload in ordered:
        data += payload[len(data) - (position - ordered[0][0]) :]
    at = 0
    if data.startswith(b"TIDEMARK"):
        at = HELLO_BYTES + struct.unpack_from("<I", data, 80)[0] + PROOF_BYTES * data[13]
    while at + FRAME_HEADER_BYTES <= len(data):
        length, kind, _, method = struct.unpack_from("<IBBH", data, at)
        if length > 2**16:
            sys.exit("the capture of a connection began within a frame; repeat the run")
        if kind == CALL:
            yield method
        at += FRAME_HEADER_BYTES + length


@contextmanager
def captured(rpc_ports: set[int]) -> Iterator[Traffic]:
    """Yields a result that is filled in when the block ends. No large request may be in flight before it."""
    traffic = Traffic()
    requests: dict[tuple[int, int], dict[int, bytes]] = defaultdict(dict)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, QUEUE_BYTES)
        tap.bind(("lo", ETH_P_IP))
        yield traffic
        # The nodes keep sending while the queue is read, so only the packets up to here count.
        count, dropped = struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        if dropped:
            sys.exit(f"the capture lost {dropped} packets; measure for fewer seconds")
        for _ in range(count):
            packet = tap.recv(PACKET_BYTES_MAX)
            if packet[9] != socket.IPPROTO_TCP:
                continue
            tcp = 4 * (packet[0] & 15)
            source, target, number, _, offset = struct.unpack_from("!HHIIB", packet, tcp)
            if source in rpc_ports or target in rpc_ports:
                traffic.size += len(packet)
            if target in rpc_ports and (payload := packet[tcp + 4 * (offset >> 4) :]):
                segments = requests[source, target]
                segments[number] = max(payload, segments.get(number, b""), key=len)
    for segments in requests.values():
        traffic.calls.update(methods(segments))
