"""An operator's copy of a released template renders the same file as it does with that release."""

import subprocess

import pytest

from kvstore.client.sync import Client
from kvstore.shared.instance import Instance, encode
from kvstore.shared.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.testing import running_member
from tests.compat.released.manuals import RELEASES
from tests.compat.released.secure_cluster import ROOT, Installation, export

LISTED_ROUTES = [("a.example",), ("a.example", "a.example/api"), ("*.example",), ()]


@pytest.mark.deep  # needs the git history
@pytest.mark.parametrize("path", ["deploy/https/Caddyfile.j2", "deploy/nginx-routes.conf.j2"])
def test_released_template_is_unaffected_by_instances_with_different_routes(path, tmp_path):
    commit, template = RELEASES["0.3.0"], tmp_path / "template"
    template.write_bytes(subprocess.check_output(["git", "show", f"{commit}:{path}"], cwd=ROOT))

    def render(tree):
        output = tmp_path / f"{tree.name}.conf"
        words = ["route", "template", template, f"--output={output}", "--once", "--zone=z0"]
        Installation(tree, tmp_path).kvctl(f"--endpoints={member.endpoint}", *words)
        return output.read_text()

    with running_member() as member, Client(member.endpoint) as client, client.lease(60) as lease:
        for number, routes in enumerate(LISTED_ROUTES):
            instance = Instance(
                "shop", f"i{number}", f"127.0.0.1:{8000 + number}", zone=f"z{number % 2}", routes=routes
            )
            client.put(instance.key, encode(instance))
            for route in routes:
                client.put(claim_key("shop", parse_route(route)), CLAIM_VALUE, lease=lease.id)
        released = render(export(commit, tmp_path / "release"))
        assert "/api" in released
        assert render(ROOT) == released
