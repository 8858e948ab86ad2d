"""Chromium obeys added headers, decodes compressed responses, and loads an exempt path without a password."""

import asyncio

import pytest

from kvstore.catalog.access import Access
from tests.integration.console.browser import chromium
from tests.integration.routing.options.conftest import TEXT
from tests.integration.routing.private.visits import ENTRIES, TEAM

SCRIPT = """return (async () => {
  const results = [performance.getEntriesByType("navigation")[0].nextHopProtocol];
  for (const size of [5000, 500000, 500000]) {
    const response = await fetch(`/open/${size}?ETag="v1"&Cache-Control=no-cache`);
    results.push([response.headers.get("Content-Encoding"), await response.text()]);
  }
  document.body.append(Object.assign(document.createElement("script"), {text: "window.hasRun = true"}));
  return [...results, window.hasRun === true, (await fetch("/5000", {credentials: "omit"})).status];
})()"""
STREAM_SCRIPT = """return fetch("/open/chunks").then((response) => response.body.getReader().read())
  .then((part) => new TextDecoder().decode(part.value))"""


@pytest.mark.deep
@pytest.mark.parametrize(("flags", "protocol"), [((), "h2"), (("--disable-http2",), "http/1.1")])
async def test_chromium_gets_all_three_options(site, flags, protocol):
    headers = ("Content-Security-Policy: script-src 'none'",)
    site.deploy(compress=True, headers=headers, access=Access((), (ENTRIES[TEAM],), ("/open",)))
    site.application.chunks.put_nowait(b"first")

    def visit():
        with chromium(["--ignore-certificate-errors", *flags]) as page:
            page.open(f"{site.url}/open/5000")
            return page.run(SCRIPT), page.run(STREAM_SCRIPT)

    bodies = [["zstd", TEXT[:size].decode()] for size in (5000, 500_000, 500_000)]
    assert await asyncio.to_thread(visit) == ([protocol, *bodies, False, 401], "first")
    site.application.chunks.put_nowait(None)
