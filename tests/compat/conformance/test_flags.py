"""kvstore and kvctl have every flag that etcd and etcdctl list in their help."""

import re
import subprocess

import click
import pytest

from kvstore.cli.main import root
from tests.compat.differential.command_lines import flags
from tests.support.fixtures.etcd_flags import etcd_flags
from tools.launcher.programs import program_path

OTHER_RELEASE_FLAGS = {
    "": "auth-jwt-token max-recv-bytes max-request-bytes",
    "completion": "no-descriptions",
    "del": "range",
    "downgrade cancel": "",
    "downgrade enable": "",
    "downgrade validate": "",
    "endpoint": "cluster",
    "get": "max-create-rev max-mod-rev min-create-rev min-mod-rev stream",
    "make-mirror": "max-txn-ops rev",
    "member list": "consistency",
    "migrate": "data-dir no-ttl transformer wal-dir",
    "options": "",
    "snapshot restore": "bump-revision initial-memory-map-size mark-compacted",
}
"""The additional flags of other etcdctl releases, from 3.4 to 3.7."""


def help_of(program):
    return subprocess.run(
        [program_path(program), "--help"], capture_output=True, text=True, timeout=20
    ).stdout


def options_of(path):
    """Maps each spelling of each flag of a kvctl command to whether the flag is boolean."""
    command = root
    for word in path.split():
        command = command.get_command(click.Context(command), word)
        assert command is not None, f"kvctl {path} is missing"
    return {
        name: param.is_flag
        for param in command.params
        if param.param_type_name == "option"
        for name in param.opts
    }


@pytest.mark.slow
def test_kvctl_has_every_command_and_flag_of_etcdctl():
    commands = re.findall(r"^\t(\w[\w-]*(?: [\w-]+)?)\t", help_of("etcdctl"), re.MULTILINE)
    assert len(commands) > 40
    for path in commands:
        etcdctl_flags = {f"--{name}": is_switch for group in flags(path) for name, is_switch in group.items()}
        assert etcdctl_flags.items() <= options_of(path).items(), path


@pytest.mark.parametrize("path", OTHER_RELEASE_FLAGS)
def test_kvctl_has_the_flags_of_other_releases(path):
    assert {f"--{name}" for name in OTHER_RELEASE_FLAGS[path].split()} <= options_of(path).keys()


def test_every_flag_and_default_of_etcd_is_known():
    matches = re.findall(r"^\s+--([a-z0-9-]+)(?: '(.*?)'| (\S+))?$", help_of("etcd"), re.MULTILINE)
    defaults_in_help = {
        name: quoted or plain for name, quoted, plain in matches if name not in ("version", "help")
    }
    # `releases` is a string with the first and the last release that have the flag, such as "3.4-3.7".
    known_defaults = {
        flag.name: flag.default for flag in etcd_flags() if flag.releases[:3] <= "3.5" <= flag.releases[-3:]
    }
    assert len(defaults_in_help) > 80
    assert defaults_in_help.items() <= known_defaults.items()
