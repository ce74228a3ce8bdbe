"""Prometheus's remote storage messages, laid out as Prometheus 3 sends them. It needs libsnappy."""

import ctypes
import sys
from functools import cache

# Makes `system_harness` importable.
import harness  # noqa: F401
from system_harness.protobuf import (
    delimited,
    delimited_fields,
    double,
    integer,
    read_varint,
    varint,
)

Labels = dict[str, str]

CONTENT_TYPES = {
    "1.0": "application/x-protobuf",
    "2.0": "application/x-protobuf;proto=io.prometheus.write.v2.Request",
}
SAMPLES, STREAMED_XOR_CHUNKS = 0, 1
CRC_BYTES = 4


@cache
def snappy() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL("libsnappy.so.1")
    except OSError:
        sys.exit("this benchmark needs libsnappy: install the package libsnappy1v5")
    library.snappy_max_compressed_length.restype = ctypes.c_size_t
    return library


def convert(function: str, data: bytes, capacity: int) -> bytes:
    output, length = ctypes.create_string_buffer(capacity), ctypes.c_size_t(capacity)
    if status := snappy()[function](data, ctypes.c_size_t(len(data)), output, ctypes.byref(length)):
        sys.exit(f"{function} failed with status {status}")
    return ctypes.string_at(output, length.value)


def compress(data: bytes) -> bytes:
    return convert("snappy_compress", data, snappy().snappy_max_compressed_length(ctypes.c_size_t(len(data))))


def decompress(data: bytes) -> bytes:
    return convert("snappy_uncompress", data, read_varint(memoryview(data), 0)[0])


def sample(value: float, time_ms: int) -> bytes:
    """Returns the field of a `TimeSeries`, which is the same in both protocols."""
    return delimited(2, (double(1, value) if value else b"") + integer(2, time_ms))


class WriteTemplate:
    """The series of a write request, encoded once for use with different samples."""

    def __init__(self, protocol: str, series: list[Labels]) -> None:
        pairs = [[(name.encode(), value.encode()) for name, value in sorted(it.items())] for it in series]
        if protocol == "1.0":
            self._symbols, self._number, self._metadata = b"", 1, b""
            self._labels = [
                b"".join(delimited(1, delimited(1, name) + delimited(2, value)) for name, value in labels)
                for labels in pairs
            ]
            return
        symbols = {b"": 0}
        references = [
            [symbols.setdefault(text, len(symbols)) for pair in labels for text in pair] for labels in pairs
        ]
        self._labels = [delimited(1, b"".join(map(varint, it))) for it in references]
        self._symbols = b"".join(delimited(4, text) for text in symbols)
        # Prometheus sends the metadata field even if it is empty.
        self._number, self._metadata = 5, delimited(5, b"")

    def body(self, samples: list[bytes]) -> bytes:
        """Takes the encoded samples of each series."""
        series = (
            delimited(self._number, labels + it + self._metadata)
            for labels, it in zip(self._labels, samples, strict=True)
        )
        return compress(self._symbols + b"".join(series))


def read_request(equal: Labels, start_ms: int, end_ms: int, response_type: int) -> bytes:
    matchers = b"".join(
        delimited(3, delimited(2, name.encode()) + delimited(3, value.encode()))
        for name, value in equal.items()
    )
    query = integer(1, start_ms) + integer(2, end_ms) + matchers
    return compress(delimited(1, query) + delimited(2, varint(response_type)))


def count_streamed(response: bytes) -> int:
    """Returns the samples in all frames. An XOR chunk starts with its count."""
    view, offset, count = memoryview(response), 0, 0
    while offset < len(view):
        length, offset = read_varint(view, offset)
        start, offset = offset + CRC_BYTES, offset + CRC_BYTES + length
        if offset > len(view):
            sys.exit("a streamed response ends within a frame")
        for series in delimited_fields(view[start:offset], 1):
            for chunk in delimited_fields(series, 2):
                count += sum(int.from_bytes(data[:2], "big") for data in delimited_fields(chunk, 4))
    return count


def count_sampled(response: bytes, sample_bytes: int) -> int:
    """Returns the samples of a `ReadResponse`. They must have one size, since decoding each is too slow."""
    count = 0
    for result in delimited_fields(memoryview(decompress(response)), 1):
        for series in delimited_fields(result, 1):
            offset = 0
            # The labels come first.
            while series[offset] >> 3 == 1:
                length, offset = read_varint(series, offset + 1)
                offset += length
            samples, rest = divmod(len(series) - offset, sample_bytes)
            if rest:
                sys.exit(f"a series has samples of another size than {sample_bytes} bytes")
            count += samples
    return count
