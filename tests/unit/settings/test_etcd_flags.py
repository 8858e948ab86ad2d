"""Each flag of etcd 3.4 to 3.7 (etcd_flags.txt) has the same effect as in etcd, or a message explains why not."""

from dataclasses import replace

import pytest

from kvstore.member.settings.config import ConfigError, load
from kvstore.member.settings.flags import ALIASES, REFUSED, WITHOUT_EFFECT
from kvstore.member.settings.values import FlagError
from tests.support.fixtures.etcd_flags import etcd_flags

# Flags without which the tested flag has no effect.
DISCOVERY = ["--discovery-endpoints=http://b:1", "--discovery-token=new"]
REQUIRED_FLAGS = {
    "auto-compaction-mode": ["--auto-compaction-retention=1"],
    "log-rotation-config-json": ["--enable-log-rotation", "--log-outputs=/tmp/log"],
    "discovery-endpoints": DISCOVERY[1:],
    "discovery-token": DISCOVERY[:1],
    **{
        f"discovery-{name}": DISCOVERY
        for name in (
            *("proxy", "cacert", "cert", "key", "insecure-skip-tls-verify", "user", "password"),
            *("dial-timeout", "request-timeout", "keepalive-time", "keepalive-timeout"),
        )
    },
}
ALL_FLAGS = [pytest.param(flag, id=f"{flag.name}-{flag.releases}") for flag in etcd_flags()]


def outcome(arguments, environment):
    """Returns the loaded settings without their notices, or the error message."""
    try:
        return replace(load(arguments, environment), notices=())
    except (ConfigError, FlagError) as problem:
        return str(problem)


@pytest.mark.parametrize("flag", ALL_FLAGS)
def test_non_default_values_have_an_effect_or_are_logged(flag):
    required_flags = REQUIRED_FLAGS.get(flag.name, [])
    arguments = [f"--{flag.name}={flag.non_default_value}", *required_flags]
    result = outcome(arguments, {})
    if flag.handling == "honoured":
        assert result != outcome(required_flags, {})
        return
    entry = {**WITHOUT_EFFECT, **REFUSED}[ALIASES.get(flag.name, flag.name)]
    assert len(entry.reason) > 10
    if flag.handling == "refused":
        assert result == f"--{flag.name}: {entry.reason}"
    else:
        assert result == outcome([], {})
        notices = [(notice.setting, notice.reason) for notice in load(arguments, {}).notices]
        assert notices == ([] if flag.handling == "always on" else [(f"--{flag.name}", entry.reason)])


@pytest.mark.parametrize("flag", ALL_FLAGS)
def test_variable_equals_the_flag(flag):
    required_flags = REQUIRED_FLAGS.get(flag.name, [])
    by_flag = outcome([f"--{flag.name}={flag.non_default_value}", *required_flags], {})
    by_variable = outcome(required_flags, {flag.variable: flag.non_default_value})
    if isinstance(by_flag, str) and isinstance(by_variable, str):
        assert by_variable.replace(flag.variable, f"--{flag.name}") == by_flag
    else:
        assert by_variable == by_flag


# The flags whose default differs from etcd's.
OTHER_DEFAULTS = {"cors", "log-format", "max-concurrent-streams", "snapshot-count"}


@pytest.mark.parametrize(
    "flag", [flag for flag in etcd_flags() if flag.default != flag.non_default_value], ids=str
)
def test_etcds_default_is_the_default_here(flag):
    default = flag.default.replace("math.MaxUint32", "4294967295").replace("${name}", "default")
    config = load([f"--{flag.name}={default}"] if default else [], {})
    assert config.notices == ()
    if flag.name not in OTHER_DEFAULTS:
        assert replace(config, advertises_peer_urls=False) == load([], {})
