"""Starts 12 hosts at once from the same cloud-init text. The environment variable MACHINES changes their number."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.deploy.fleet import running_fleet

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1800)]
MEMBERS = [2, 3]
WEB_SERVERS = list(range(4, 2 + int(os.environ.get("MACHINES", "12"))))


def test_hosts_join_concurrently_and_survive_the_loss_of_the_first(tmp_path, monkeypatch):
    with running_fleet(tmp_path, monkeypatch) as fleet:
        first = fleet.found()
        tokens = dict.fromkeys(MEMBERS, first.check_output("kvctl host token --member"))
        tokens |= dict.fromkeys(WEB_SERVERS, first.check_output("kvctl host token"))
        for number in tokens:
            fleet.boot(number)
        with ThreadPoolExecutor(len(tokens)) as threads:
            list(threads.map(fleet.apply_user_data, tokens, tokens.values()))
        fleet.wait_voters([1, *MEMBERS])
        for number in WEB_SERVERS:
            fleet.add_site(number)

        def wait_balanced(servers):
            expected, proxy = {f"200 {fleet.hosts[number].name}" for number in servers}, servers[-1]
            fleet.wait(proxy, lambda: {fleet.visit(proxy) for _ in range(3 * len(WEB_SERVERS))} == expected)

        wait_balanced(WEB_SERVERS)
        lost_count = len(WEB_SERVERS) // 4
        for number in (1, *WEB_SERVERS[:lost_count]):
            fleet.hosts.pop(number).cut_power()
        wait_balanced(WEB_SERVERS[lost_count:])
        for number in fleet.hosts:
            fleet.wait_served(number)
        assert fleet.pebble.issued_count == 1
