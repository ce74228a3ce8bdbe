"""A link with bandwidth and delay between real processes: TCP relays for any protocol, without privileges.

Each direction has one queue for all connections and drops nothing. This is the worst case for a small
message, which waits for everything that any connection has sent before it.

    with ShapedLink() as link:
        link.relay(("127.0.0.1", 9086), ("127.0.0.1", 8086), Side.FAR)
        link.shape(256_000, round_trip=0.1)
"""

import asyncio
import enum
import math
import threading
import time
from contextlib import suppress
from typing import Self

# The payload and the headers of a full TCP packet on Ethernet.
PAYLOAD_BYTES_MAX, HEADER_BYTES = 1448, 52
# The packets that one direction of a connection may have on the link, like TCP's window: 64 KiB.
WINDOW_PACKETS = 45

Address = tuple[str, int]


class Side(enum.IntEnum):
    NEAR = 0
    FAR = 1


class ShapedLink:
    """A link that is as fast as loopback until it is shaped. Its relays run on a thread of their own."""

    def __init__(self) -> None:
        # The bytes that were sent toward each side, including packet headers.
        self.bytes_sent_to = [0, 0]
        self._bits_per_second, self._delay = math.inf, 0.0
        # When the last packet that is queued toward each side leaves.
        self._free_at = [0.0, 0.0]
        self._servers: list[asyncio.Server] = []
        # The loop has only weak references to its tasks.
        self._connections: set[asyncio.Task[object] | None] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def shape(self, bits_per_second: float, round_trip: float) -> None:
        """Sets the rate of each direction and the round trip in seconds, also for open connections."""
        self._bits_per_second, self._delay = bits_per_second, round_trip / 2

    def relay(self, listen: Address, server: Address, side: Side) -> None:
        """Forwards connections from `listen` across the link to `server`, which is on `side`."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._connections.add(asyncio.current_task())
            with suppress(OSError, asyncio.CancelledError):
                await self._serve(reader, writer, server, side)
            writer.close()
            self._connections.discard(asyncio.current_task())

        started = asyncio.run_coroutine_threadsafe(asyncio.start_server(serve, *listen), self._loop)
        self._servers.append(started.result())

    def relay_node(self, rpc_port: int, side: Side) -> dict[str, str]:
        """Puts a cluster node on `side`. Returns its environment; others join it at 127.0.0.2:`rpc_port`."""
        self.relay(("127.0.0.2", rpc_port), ("127.0.0.1", rpc_port), side)
        # A node that binds 127.0.0.1 advertises that address, whatever its `hostname`. With the IPv6 form of
        # the same address, it advertises the relay, and requires a secret.
        return {
            "TIDEMARK_BIND_ADDRESS": f"[::ffff:127.0.0.1]:{rpc_port}",
            "TIDEMARK_HOSTNAME": "127.0.0.2",
            "TIDEMARK_NODES_SHARED_SECRET": "the shared secret of the nodes behind a relay",
        }

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        # A connection that was being accepted adds a task.
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, server: Address, side: Side
    ) -> None:
        # Connecting takes a round trip.
        for toward in (side, Side(1 - side)):
            await asyncio.sleep(self._enqueue(0, toward) - time.monotonic())
        responses, requests = await asyncio.open_connection(*server)
        try:
            await asyncio.gather(
                self._forward(reader, requests, side), self._forward(responses, writer, Side(1 - side))
            )
        finally:
            requests.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, side: Side) -> None:
        """Copies one direction of a connection until it ends."""
        packets: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(WINDOW_PACKETS)

        async def receive() -> None:
            with suppress(OSError):
                while payload := await reader.read(PAYLOAD_BYTES_MAX):
                    await packets.put((self._enqueue(len(payload), side), payload))
            await packets.put((0, b""))

        receiver = asyncio.create_task(receive())
        try:
            while (packet := await packets.get())[1]:
                await asyncio.sleep(packet[0] - time.monotonic())
                writer.write(packet[1])
                await writer.drain()
            writer.write_eof()
        finally:
            receiver.cancel()

    def _enqueue(self, length: int, side: Side) -> float:
        """Queues a packet toward `side`, and returns when it will arrive."""
        self.bytes_sent_to[side] += length + HEADER_BYTES
        sending = 8 * (length + HEADER_BYTES) / self._bits_per_second
        self._free_at[side] = max(self._free_at[side], time.monotonic()) + sending
        return self._free_at[side] + self._delay
