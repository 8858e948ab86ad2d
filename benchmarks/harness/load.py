"""Runs h2load against a server. It is written in C, so the server is the bottleneck and not the client."""

import asyncio
import re
import shutil
import struct
from dataclasses import dataclass

from benchmarks.reports.figures import percentile
from kvstore.pb.etcdserverpb_pb2 import PutRequest


@dataclass(frozen=True)
class Shape:
    """The shape of a load: connections, concurrent streams per connection, and total calls, which are split evenly."""

    connections: int
    streams: int
    calls: int = 0

    def __str__(self):
        return f"{self.connections} x {self.streams}"

    @property
    def in_flight(self):
        return self.connections * self.streams


@dataclass(frozen=True)
class Result:
    per_s: float
    mean_ms: float
    p50_ms: float
    p99_ms: float


class LoadFailed(Exception):
    """h2load could not run, or some calls failed."""


def write_request(folder, request):
    """Writes a file with one framed request."""
    message = request.SerializeToString()
    path = folder / f"{abs(hash(message)):x}.request"
    path.write_bytes(struct.pack(">BI", 0, len(message)) + message)
    return path


def put_request(value_bytes=256):
    return PutRequest(key=b"k" * 8, value=b"v" * value_bytes)


async def run_h2load(url, shape, request, metadata=None, *, log=False):
    """Runs h2load against `url`, which is http://ENDPOINT/SERVICE/METHOD. `log` records the time of every call, which
    slows h2load down at high rates; without it, the percentiles in the result are the mean. Raises LoadFailed."""
    program = shutil.which("h2load")
    if program is None:
        raise LoadFailed("h2load is not installed: apt-get install nghttp2-client")
    log_file = request.with_suffix(".log")
    log_file.unlink(missing_ok=True)
    header_lines = [f"{name}: {value}" for name, value in (metadata or {}).items()]
    headers = [part for header in header_lines for part in ("-H", header)]
    process = await asyncio.create_subprocess_exec(
        *(program, "-n", str(shape.calls), "-c", str(shape.connections), "-m", str(shape.streams)),
        *("-d", str(request), "-H", "content-type: application/grpc", "-H", "te: trailers", *headers),
        *(("--log-file", str(log_file)) if log else ()),
        "--npn-list=h2",
        url,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    out = (await process.communicate())[0].decode()
    rate = re.search(r"^finished in [^,]+, ([\d.]+) req/s", out, re.MULTILINE)
    done = re.search(r"(\d+) done, (\d+) succeeded", out)
    mean = re.search(r"^time for request: +\S+ +\S+ +([\d.]+)(us|ms|s) ", out, re.MULTILINE)
    if rate is None or mean is None or done is None or int(done[2]) != (shape.calls or int(done[1])):
        raise LoadFailed(f"h2load against {url}: {out[-500:]}")
    mean_ms = float(mean[1]) * {"us": 1e-3, "ms": 1.0, "s": 1e3}[mean[2]]
    if not log:
        return Result(float(rate[1]), mean_ms, mean_ms, mean_ms)
    latencies_ms = [int(line.split("\t")[2]) / 1000 for line in log_file.read_text().splitlines()]
    return Result(float(rate[1]), mean_ms, percentile(latencies_ms, 0.5), percentile(latencies_ms, 0.99))
