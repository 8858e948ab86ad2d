"""Parses HCL, the language of Consul's configuration, into the same kind of syntax tree as YAML and JSON files."""

from typing import Any

from yaml import MappingNode, Node, ScalarNode, SequenceNode

from kvstore.services.readiness.files.service_file import NULL, InvalidServiceFile

MISSING = "this needs python-hcl2: pip install python-hcl2; or write the file as JSON"


class _Mark:
    """A substitute for yaml.Mark that has only the line number."""

    def __init__(self, line: int) -> None:
        self.line = line - 1


def parse_hcl(text: str) -> Node:
    """Returns the syntax tree. Only blocks have line numbers, which their contents inherit. Raises
    InvalidServiceFile."""
    try:
        import hcl2
        from lark.exceptions import LarkError
    except ImportError:
        raise InvalidServiceFile(1, MISSING) from None
    options = hcl2.SerializationOptions(
        with_comments=False,
        with_meta=True,
        explicit_blocks=False,
        preserve_heredocs=False,
        strip_string_quotes=True,
    )
    try:
        return _node(hcl2.loads(text, serialization_options=options), 1)
    except LarkError as error:
        line = max(1, getattr(error, "line", 1))
        raise InvalidServiceFile(line, f"this is not HCL: {str(error).splitlines()[0]}") from None


def _node(value: Any, line: int) -> Node:
    if isinstance(value, dict):
        line = value.pop("__start_line__", line)
        value.pop("__end_line__", None)
        pairs = [(_node(name, line), _node(item, line)) for name, item in value.items()]
        return MappingNode("tag:yaml.org,2002:map", pairs, _Mark(line))
    if isinstance(value, list):
        return SequenceNode("tag:yaml.org,2002:seq", [_node(item, line) for item in value], _Mark(line))
    if value is None:
        return ScalarNode(NULL, "", _Mark(line))
    scalar_text = str(value).lower() if isinstance(value, bool) else str(value)
    return ScalarNode("tag:yaml.org,2002:str", scalar_text, _Mark(line))
