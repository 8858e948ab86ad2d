"""The checksum functions of the database and the write-ahead log. zlib-ng returns the same values as zlib, three to
seven times as fast, and takes 0.4 MiB of memory."""

try:
    from zlib_ng.zlib_ng import adler32, crc32
except ImportError:
    from zlib import adler32, crc32  # type: ignore[no-redef, unused-ignore]

__all__ = ["adler32", "crc32"]
