"""What a command needs to declare its flags, and to receive the settings that all commands have in common."""

from kvstore.cli.command_line import DURATIONS, NAMES, SWITCHES
from kvstore.cli.options.command_classes import Command, CommandGroup
from kvstore.cli.options.decorators import all_of, duration, flag, one_of, setting, switch, takes
from kvstore.cli.options.discovery import discover
from kvstore.cli.options.environment import from_environment
from kvstore.cli.options.settings import CONNECTION, DEFRAG_TIMEOUT_S, Settings, split_endpoints
from kvstore.cli.options.value_types import DURATION, INT64, MOMENT, PERCENT, SECONDS, Parsed

__all__ = [
    "CONNECTION",
    "DEFRAG_TIMEOUT_S",
    "DURATION",
    "DURATIONS",
    "INT64",
    "MOMENT",
    "NAMES",
    "PERCENT",
    "SECONDS",
    "SWITCHES",
    "Command",
    "CommandGroup",
    "Parsed",
    "Settings",
    "all_of",
    "discover",
    "duration",
    "flag",
    "from_environment",
    "one_of",
    "setting",
    "split_endpoints",
    "switch",
    "takes",
]
