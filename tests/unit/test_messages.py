"""No text that a user sees refers to a file of the repository, because those files are not installed."""

import ast
import re
from pathlib import Path

import click
import pytest

import kvstore
from kvstore.cli.main import main, root
from kvstore.member.settings.help import usage
from kvstore.relay.command import grpc_proxy
from kvstore.relay.gateway import gateway
from tools.kvctl_page import verbs

ROOT = Path(__file__).parents[2]
INSTALLED = Path(kvstore.__file__).parents[1]  # not ROOT if a wheel is under test
REPOSITORY_PATH = re.compile(r"(?<![\w/])(?:docs|deploy|tools|tests|benchmarks)/\S*|\w\.md\b|README")


def string_literals():
    for path in (*INSTALLED.glob("kvstore/**/*.py"), *INSTALLED.glob("raft/**/*.py")):
        if REPOSITORY_PATH.search(source := path.read_text().replace("\\n", "\\n ")):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            for node in nodes:
                if isinstance(node, ast.Constant) and node not in docstrings:
                    yield f"{path}:{node.lineno}", str(node.value)


def help_texts():
    """Yields every help text, because click takes a part of each from a docstring."""
    contexts = {context for _, _, context in verbs()}
    for group in (gateway, grpc_proxy):
        contexts |= {click.Context(command, click.Context(group)) for command in group.commands.values()}
    while parents := {context.parent for context in contexts} - contexts - {None}:
        contexts |= parents
    assert root in {context.command for context in contexts}
    yield from ((context.command_path, context.get_help()) for context in contexts)
    yield "kvstore", usage()


def console_files():
    for path in INSTALLED.glob("kvstore/member/console/files/*"):
        yield path, re.sub(r"(?m)^\s*//.*", "", path.read_text())


def deployed_files():
    for directory in ("systemd", "helm", "cloud-init"):
        yield from ((path, path.read_text()) for path in ROOT.glob(f"deploy/{directory}/**/*.*"))


@pytest.mark.parametrize("source", [string_literals, help_texts, console_files, deployed_files])
def test_no_text_refers_to_a_file_of_the_repository(source):
    texts = list(source())
    assert texts
    assert [(place, path) for place, text in texts for path in REPOSITORY_PATH.findall(text)] == []


def test_the_help_has_the_haproxy_configuration_that_the_routing_tests_run(capsys):
    def directives(text):
        return [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]

    assert main(["route", "haproxy", "--help"]) == 0
    printed = capsys.readouterr().out.partition("haproxy.cfg:\n")[2].partition("\n\n")[0]
    tested = (ROOT / "deploy/haproxy-sites.cfg").read_text().partition("backend kv-3\n")[0]
    assert directives(printed) == directives(tested)
