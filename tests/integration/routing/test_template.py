"""`kvctl route template`: when files are rendered, what they contain, and that an invalid file is never loaded."""

import asyncio
import time

import pytest

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from tests.support.routing.backends import Fleet
from tools.launcher.proxies import Nginx
from tools.launcher.waiting import until


@pytest.mark.slow
async def test_file_that_fails_its_check_is_reverted(env, tmp_path):
    nginx = Nginx(env, tmp_path)
    nginx.template.write_text(nginx.template.read_text().replace(" if one.weight", ""))
    await env.announce("a")
    route = await nginx.route()
    await route.wait_line("reload .* failed")  # nginx is not running yet; the router retries the reload
    valid_config = nginx.output.read_text()
    assert "weight=100" in valid_config
    await nginx.start()
    await route.wait_line("reloaded")
    await env.announce("b", "--weight=0")  # nginx rejects a weight of 0
    await route.wait_line('check .* failed with status 1: .*invalid parameter "weight=0"')

    await until(lambda: nginx.output.read_text() == valid_config, "the file is as before")
    await route.stop()
    assert sorted(path.name for path in nginx.output.parent.glob(".web.conf.*")) == []


@pytest.fixture
def start_router(env, tmp_path):
    """Returns a function that starts a router, which renders the given template text to the file `output`."""

    async def route(text, *options):
        (tmp_path / "out.j2").write_text(text)
        words = ["route", "template", f"{tmp_path}/out.j2", f"--output={tmp_path}/out.txt"]
        return await env.kvctl("route", *words, f"--service={env.service}", *options)

    return route


@pytest.fixture
def output(tmp_path):
    return tmp_path / "out.txt"


@pytest.mark.deep
async def test_temporary_copy_is_checked_before_the_file_is_replaced(env, start_router, output):
    text = "{% for one in instances %}{{ one.id }} {% endfor %}{{ draining | length }}\n"
    copy = output.with_suffix(".copy")
    route = await start_router(text, "--check=test -s {} && ! grep b {}", f"--reload=cp {output} {copy}")
    await env.announce("a")
    await until(lambda: copy.exists() and copy.read_text() == "a 0\n", "the file and its copy are written")
    output.chmod(0o640)
    await env.announce("b")
    await route.wait_line("check .* failed with status 1")
    assert output.read_text() == "a 0\n"
    await env.drain("a")
    env.kill_web("b")
    await until(lambda: output.read_text() == "1\n", "the instance is listed as draining")
    assert output.stat().st_mode & 0o777 == 0o640


@pytest.mark.slow
async def test_two_services_and_keys_are_in_one_file(env, start_router, output):
    text = (
        "{{ instances | length }} {{ draining | length }}"
        "{% for name, found in services.items() %} {{ name }}={{ found | map(attribute='id') | join }}{% endfor %}"
        " {{ keys['app/url'] }} {{ (keys['app/limits'] | parse_json).users }} {{ keys.get('app/new', '-') }}"
    )
    other = f"{env.service}-2"
    route = await start_router(text, "--keys=app/", f"--service={other}")
    await route.wait_line("out.j2: .* 'app/url'.*; the file is left as it is")
    async with Client(env.endpoint) as client:
        await client.put("app/limits", '{"users": 7}')
        await client.put("app/url", "http://a")
        for service in (env.service, other):
            await Fleet(service, client).put(Instance(service, "same", "127.0.0.1:1"))
        expected = f"2 0 {env.service}=same {other}=same http://a 7 "
        await until(
            lambda: output.exists() and output.read_text() == f"{expected}-", "the services and the keys"
        )
        await client.put("app/new", "more")
        await until(lambda: output.read_text() == f"{expected}more", "the new key")


@pytest.mark.deep
async def test_a_file_is_written_once(env, start_router, output):
    options = ["{{ instances | length }} {{ keys['once/url'] }}", "--keys=once/", "--once"]
    assert await (await start_router(*options)).wait_exit() == 1, "a missing key must be an error"
    async with Client(env.endpoint) as client:
        await client.put("once/url", "http://a")
    assert await (await start_router(*options, "--check=false")).wait_exit() == 1
    assert not output.exists()
    assert await (await start_router(*options)).wait_exit() == 0
    assert output.read_text() == "0 http://a"


@pytest.mark.slow
async def test_close_changes_are_combined(backends, start_router, output):
    reload_log, debounce_s = output.with_suffix(".log"), 2
    text = "[{% for one in instances %}{{ one.id }} {% endfor %}]"
    route = await start_router(text, f"--reload=cat {output} >> {reload_log}", f"--debounce={debounce_s}s")
    await route.wait_line("reloaded")
    started = time.monotonic()
    for number in range(5):
        await backends.put(Instance(backends.service, f"i{number}", f"127.0.0.1:{1 + number}"))
        await asyncio.sleep(0.1)  # Changes during a reload would be combined even without --debounce.
    await until(lambda: "[i0 i1 i2 i3 i4 ]" in reload_log.read_text(), "the reload with all five changes")
    further_reloads = reload_log.read_text().count("[") - 1
    assert further_reloads <= 1 + (time.monotonic() - started) // debounce_s
