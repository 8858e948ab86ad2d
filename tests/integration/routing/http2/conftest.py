"""A proxy with HTTP/2 in the test's event loop."""

import contextlib
import logging

import pytest

from kvstore.services.certificates.context import offer_http2
from kvstore.services.proxy.certificates import Certificates
from tests.integration.routing.http2.site import HOSTS, Site
from tests.support.routing.instances import local_proxy
from tools.launcher.certificates import Authority
from tools.launcher.routing import http_server


@pytest.fixture(scope="package")
def certificate(tmp_path_factory):
    """The CA's certificate, and the proxy's key pair."""
    authority = Authority(tmp_path_factory.mktemp("http2"))
    return authority.cert, authority.issue("proxy", cn="proxy", hosts=[*HOSTS, "127.0.0.1"])


@pytest.fixture
async def start(certificate, caplog):
    """A function that starts a Site, with the options of local_proxy(). The proxy must log no error."""
    ca_file, pair = certificate
    async with contextlib.AsyncExitStack() as stack:

        async def start(instance=None, **options):
            site, tls = Site(ca_file, stack), Certificates(str(pair.cert), str(pair.key)).context()
            offer_http2(tls)
            site.address = await stack.enter_async_context(http_server(site.respond))
            site.local = await stack.enter_async_context(
                local_proxy(instance or site.address, tls=tls, **options)
            )
            stack.callback(site.may_finish.set)
            return site

        yield start
    assert [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []
