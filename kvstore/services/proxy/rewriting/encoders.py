"""Compresses bodies with zstd or gzip. The libraries are loaded on first use, because most proxies never need them."""

import functools
import importlib.util
from typing import ClassVar
lazy from compression import zstd

lazy from zlib_ng import zlib_ng

ZSTD, GZIP = b"zstd", b"gzip"
HAS_ZSTD = importlib.util.find_spec("_zstd") is not None  # The module is optional in a build of Python.
MAX_STREAM_ENCODERS = 128
"""How many streamed responses can be compressed at a time. Each holds up to 0.5 MB for as long as its client takes."""
_ZSTD_LEVEL = 1
_ZSTD_WINDOW_LOG = 17  # 128 KiB. The default of 512 KiB would more than double the memory of a stream.
_GZIP_LEVEL = 2  # Level 1 of zlib-ng has fixed Huffman codes, which make scripts 30% larger.
_GZIP_FORMAT = 16 + 15  # the `wbits` of a gzip header and a window of 32 KiB


def encode(coding: bytes, body: bytes | bytearray) -> bytes:
    """Returns a complete body in a content coding."""
    if coding == ZSTD:
        return _shared_zstd().compress(body, zstd.ZstdCompressor.FLUSH_FRAME)
    return zlib_ng.compress(body, _GZIP_LEVEL, _GZIP_FORMAT)


@functools.cache
def _shared_zstd() -> zstd.ZstdCompressor:
    return zstd.ZstdCompressor(_ZSTD_LEVEL)


class StreamEncoder:
    """Compresses one body in parts. It counts toward MAX_STREAM_ENCODERS until close() is called."""

    open_count: ClassVar[int] = 0

    def __init__(self, coding: bytes) -> None:
        self.pending = bytearray()  # what the next call of encode() compresses
        self._zstd = self._gzip = None
        if coding == ZSTD:
            parameter = zstd.CompressionParameter
            options: dict[int, int] = {
                parameter.compression_level: _ZSTD_LEVEL,
                parameter.window_log: _ZSTD_WINDOW_LOG,
            }
            self._zstd = zstd.ZstdCompressor(options=options)
        else:
            self._gzip = zlib_ng.compressobj(_GZIP_LEVEL, zlib_ng.DEFLATED, _GZIP_FORMAT)
        StreamEncoder.open_count += 1

    @staticmethod
    def is_available() -> bool:
        """Returns whether another encoder may be created."""
        return StreamEncoder.open_count < MAX_STREAM_ENCODERS

    def encode(self, is_last: bool) -> bytes:
        """Returns the next part, from which a client can decode all that was pending without waiting for more."""
        data, self.pending = self.pending, bytearray()
        if (compressor := self._zstd) is not None:
            return compressor.compress(data, compressor.FLUSH_FRAME if is_last else compressor.FLUSH_BLOCK)
        assert self._gzip is not None
        mode = zlib_ng.Z_FINISH if is_last else zlib_ng.Z_SYNC_FLUSH
        return self._gzip.compress(data) + self._gzip.flush(mode)

    def close(self) -> None:
        self._zstd = self._gzip = None
        self.pending.clear()
        StreamEncoder.open_count -= 1
