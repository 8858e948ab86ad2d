"""kvstore/member/server/process/lazy_imports.py, each in a process of its own: here, pytest has imported everything."""

import subprocess
import sys

import pytest

PLACEHOLDER = """
for name in lazy_imports.SELDOM_USED: sys.modules.pop(name, None)
lazy_imports.defer()
import calendar
from urllib.parse import urlsplit
assert not hasattr(calendar, '__file__')
print('datetime' in sys.modules, calendar.isleap(2028), 'datetime' in sys.modules)
from calendar import isleap
import calendar as again
print(again.__file__ is not None, isleap is calendar.isleap, urlsplit('http://[::1]:2379').hostname)
"""
SOURCE_OF_A_CLASS = """
sys.modules.pop('ast', None)
sys.modules.pop('inspect', None)
lazy_imports.defer()
import inspect
from kvstore.errors import StoreError
print('_ast' in sys.modules and sys.version_info < (3, 14), inspect.getsource(StoreError).splitlines()[0])
"""
COMPRESSED_HEADERS = """
lazy_imports.defer()
from hpack import Decoder, Encoder
block = Encoder().encode([('user-agent', 'etcdctl')], huffman=True)
def loaded(): return hasattr(sys.modules['hpack.huffman_table'], '__file__')
print(loaded(), *Decoder().decode(block), loaded())
"""
PROTOBUF_IN_PYTHON = """
import os
os.environ['PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION'] = 'python'
lazy_imports.defer()
from google.protobuf.internal import api_implementation
from kvstore.pb.mvccpb_pb2 import KeyValue
print(api_implementation.Type(), KeyValue.FromString(KeyValue(key=b'k').SerializeToString()).key)
"""
EVENT_LOOP_WITHOUT_TLS = """
lazy_imports.import_event_loop_without_tls()
import asyncio, uvloop
async def main():
    loop = asyncio.get_running_loop()
    server = await asyncio.start_server(lambda reader, writer: writer.close(), '127.0.0.1', 0)
    host, port = server.sockets[0].getsockname()
    reader, writer = await asyncio.open_connection(host, port)
    print(await reader.read(), 'ssl' in sys.modules)
    writer.close()
    try:
        await loop.create_connection(asyncio.Protocol, host, port, ssl=True)
    except RuntimeError as problem:
        print(problem)
asyncio.Runner(loop_factory=uvloop.new_event_loop).run(main())
import ssl
print(ssl.create_default_context().check_hostname)
"""
REFUSED = "this process has no TLS settings, so its event loop was imported without TLS"


@pytest.mark.parametrize(
    ("program", "printed"),
    [
        (PLACEHOLDER, ["False True True", "True True ::1"]),
        (SOURCE_OF_A_CLASS, ["False class StoreError(Exception):"]),  # which inherits from one of ast
        (COMPRESSED_HEADERS, ["False ('user-agent', 'etcdctl') True"]),
        (PROTOBUF_IN_PYTHON, ["python b'k'"]),  # where there is no C extension
        (EVENT_LOOP_WITHOUT_TLS, ["b'' False", REFUSED, "True"]),
    ],
)
def test_what_is_imported_late_still_works(program, printed):
    begin = "import sys\nfrom kvstore.member.server.process import lazy_imports\n"
    done = subprocess.run([sys.executable, "-c", begin + program], capture_output=True, text=True)
    assert done.stdout.splitlines() == printed, done.stderr
