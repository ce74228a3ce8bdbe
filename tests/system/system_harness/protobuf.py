"""The parts of the Protocol Buffers wire format that Prometheus's messages need."""

import struct
from collections.abc import Iterator

VARINT, FIXED64, DELIMITED = 0, 1, 2


def varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def integer(number: int, value: int) -> bytes:
    return varint(number << 3 | VARINT) + varint(value)


def double(number: int, value: float) -> bytes:
    return varint(number << 3 | FIXED64) + struct.pack("<d", value)


def delimited(number: int, value: bytes) -> bytes:
    return varint(number << 3 | DELIMITED) + varint(len(value)) + value


def read_varint(data: memoryview, offset: int) -> tuple[int, int]:
    """Returns the value and the offset after it."""
    value, shift = 0, 0
    while True:
        byte = data[offset]
        value, shift, offset = value | (byte & 0x7F) << shift, shift + 7, offset + 1
        if byte < 0x80:
            return value, offset


def delimited_fields(message: memoryview, number: int) -> Iterator[memoryview]:
    """Yields the values of one field. The message may have only delimited and varint fields."""
    offset = 0
    while offset < len(message):
        key, offset = read_varint(message, offset)
        value, offset = read_varint(message, offset)
        if key & 7 == VARINT:
            continue
        if key & 7 != DELIMITED or offset + value > len(message):
            raise ValueError(f"field {key >> 3} is truncated or has an unexpected type")
        if key >> 3 == number:
            yield message[offset : offset + value]
        offset += value
