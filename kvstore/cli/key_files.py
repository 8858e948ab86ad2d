"""The JSON and YAML files of `kvctl export` and `kvctl import`. Pure.

A file maps keys to values. A value that is not printable text is written as {"base64": "..."}, and a key that is not
printable text is written as "base64:...". Every scalar is read as the text that was typed, so `no` and `010` are not
converted.

A file whose top level is a list is an export from Consul: objects with `key`, a base64 `value` and
optionally `flags`.
"""

import base64
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import yaml

from kvstore.shared.yaml_loader import TextLoader, explain

BINARY_KEY = "base64:"
MAX_DEPTH = 8  # deeper nesting is never valid, and must not exhaust the stack
SIMPLE_KEY_LENGTH = 1000  # YAML requires the explicit form, "? key", above 1,024 characters
_YAML_BINARY, _YAML_TEXT = "tag:yaml.org,2002:binary", (None, "!", "tag:yaml.org,2002:str")
# This pattern skips a byte order mark and the NULs of UTF-16.
_JSON_START = re.compile(rb"[\s\0\xef\xbb\xbf\xfe\xff]*[{\[]")
_WHITESPACE = str.maketrans("", "", " \t\r\n")


class InvalidKeyFile(ValueError):
    """A file cannot be imported. The message names the line or the key, and the reason."""


@dataclass(slots=True)
class KeyFile:
    """The contents of a file. `flagged` lists the keys whose Consul flags are dropped."""

    values: dict[bytes, bytes] = field(default_factory=dict)
    flagged: list[bytes] = field(default_factory=list)


class _Pairs(list[tuple[Any, Any]]):
    """The entries of a mapping, including duplicates."""


class _Number(str):
    """A JSON number, as it was typed."""


class Writer:
    """Formats an export incrementally: call entry() for each key, and then end(). The text is invalid until end() has
    been appended, so that an interrupted export cannot be mistaken for a complete one."""

    def __init__(self, is_yaml: bool) -> None:
        self.count = 0
        self._is_yaml = is_yaml
        self._withheld_suffix = ""

    def entry(self, key: bytes, value: bytes) -> str:
        name, text = _printable(key), _printable(value)
        if name is None or name.startswith(BINARY_KEY):
            name = BINARY_KEY + base64.b64encode(key).decode()
        # JSON with only printable characters is also valid YAML.
        key_json = json.dumps(name, ensure_ascii=False)
        value_json = json.dumps(
            {"base64": base64.b64encode(value).decode()} if text is None else text, ensure_ascii=False
        )
        self.count += 1
        if not self._is_yaml:
            return f"{',' if self.count > 1 else '{'}\n  {key_json}: {value_json}"
        line = (
            f"{key_json}: {value_json}\n"
            if len(key_json) <= SIMPLE_KEY_LENGTH
            else f"? {key_json}\n: {value_json}\n"
        )
        # YAML has no closing bracket, so the value's closing quote or brace waits for the next entry or for end().
        previous, self._withheld_suffix = self._withheld_suffix, line[-2:]
        return previous + line[:-2]

    def end(self) -> str:
        if not self.count:
            return "{}\n"
        return self._withheld_suffix if self._is_yaml else "\n}\n"


def _printable(data: bytes) -> str | None:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    return text if text.translate(_WHITESPACE).isprintable() else None


def parse(
    content: bytes,
    name: str = "",
    advance: Callable[[int, int], None] = lambda done, total: None,
    prefix: bytes = b"",
) -> KeyFile:
    """Parses a file. The suffix of `name` selects the format; otherwise the first character does. `advance` receives
    the progress through a YAML file, in characters. `prefix` is prepended to every key. Raises InvalidKeyFile."""
    suffix = name.lower().rpartition(".")[2]
    is_json = suffix == "json" or (suffix not in ("yaml", "yml") and bool(_JSON_START.match(content)))
    try:
        if is_json:
            document = json.loads(
                content,
                object_pairs_hook=_Pairs,
                parse_int=_Number,
                parse_float=_Number,
                parse_constant=_Number,
            )
        else:
            document = _load_yaml(content, advance)
    except UnicodeDecodeError:
        raise InvalidKeyFile("the file is not valid UTF-8; save it as UTF-8") from None
    except json.JSONDecodeError as error:
        raise InvalidKeyFile(f"line {error.lineno}: invalid JSON: {error.msg}") from None
    except yaml.MarkedYAMLError as error:
        raise InvalidKeyFile("line {}: invalid YAML: {}".format(*explain(error))) from None
    except yaml.reader.ReaderError as error:
        raise InvalidKeyFile(
            f"invalid YAML: {str(error).splitlines()[0]}; save the file as UTF-8, without control characters"
        ) from None
    except RecursionError:
        raise InvalidKeyFile("the file is nested too deeply") from None
    if not isinstance(document, list):
        raise InvalidKeyFile("expected a mapping of keys to values, or the output of `consul kv export`")
    result = KeyFile()
    for key, value in (
        _mapping_entries(document)
        if isinstance(document, _Pairs)
        else _consul_entries(document, result, is_json)
    ):
        if not prefix + key:
            raise InvalidKeyFile("a key is empty; import a relative export with --prefix")
        if prefix + key in result.values:
            raise InvalidKeyFile(f"the key {key.decode(errors='replace')!r} appears twice")
        result.values[prefix + key] = value
    return result


def _mapping_entries(pairs: _Pairs) -> Iterator[tuple[bytes, bytes]]:
    for name, value in pairs:
        if not isinstance(name, str):
            raise InvalidKeyFile(f"a key is not text; write a binary key as {BINARY_KEY}...")
        key = (
            _from_base64(name, name.removeprefix(BINARY_KEY))
            if name.startswith(BINARY_KEY)
            else _utf8(name, name)
        )
        match value:
            case bool():
                yield key, json.dumps(value).encode()
            case str():
                yield key, _utf8(name, value)
            case _Pairs([("base64", str(encoded))]):
                yield key, _from_base64(name, encoded)
            case None:
                raise InvalidKeyFile(f'the value of {name!r} is null; write "" for an empty value')
            case _:
                raise InvalidKeyFile(
                    f"the value of {name!r} is not text; quote it, give each nested key its full name, "
                    "or store the whole file as one value with `kvctl put KEY <FILE`"
                )


def _consul_entries(entries: list[Any], result: KeyFile, is_json: bool) -> Iterator[tuple[bytes, bytes]]:
    # Only JSON may omit `flags`, and no value may be an unquoted number, because Consul itself reads nothing else. Any
    # other list is handwritten, and decoding a value such as 5432 as base64 would corrupt it.
    defaults = {"flags": None} if is_json else {}
    for number, entry in enumerate(entries, 1):
        match defaults | {str(name): value for name, value in entry} if isinstance(entry, _Pairs) else None:
            case {"key": str(name), "flags": flags, "value": str() | None as encoded} if not isinstance(
                encoded, _Number
            ):
                if flags not in ("0", None):
                    result.flagged.append(_utf8(name, name))
                yield _utf8(name, name), _from_base64(name, encoded or "")
            case _:
                raise InvalidKeyFile(
                    f"entry {number} is not in Consul's format, which is JSON with a key and a base64 value; "
                    "a file that is not from Consul must be a mapping of keys to values"
                )


def _utf8(name: str, text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidKeyFile(f"the entry {name!r} contains an unpaired surrogate; use base64") from None


def _from_base64(name: str, text: str) -> bytes:
    try:
        return base64.b64decode(text.translate(_WHITESPACE), validate=True)
    except ValueError:
        raise InvalidKeyFile(f"the entry {name!r} is not valid base64") from None


def _load_yaml(content: bytes, advance: Callable[[int, int], None]) -> Any:
    """Builds the document from parser events, because a loader would convert scalars and drop duplicate keys."""
    loader = TextLoader(content)

    def reject(event: Any, reason: str) -> InvalidKeyFile:
        return InvalidKeyFile(f"line {event.start_mark.line + 1}: {reason}")

    def node(depth: int) -> Any:
        event = loader.get_event()
        if isinstance(event, yaml.AliasEvent) or event.anchor:
            raise reject(
                event, "anchors and aliases are not supported; quote a value that begins with & or *"
            )
        if event.tag == _YAML_BINARY and isinstance(event, yaml.ScalarEvent):
            return _Pairs([("base64", event.value)])
        if event.tag not in _YAML_TEXT:
            raise reject(event, f"the tag {event.tag} is not supported; quote a value that begins with !")
        if isinstance(event, yaml.ScalarEvent):
            advance(event.end_mark.index, len(loader.buffer))
            return event.value
        if depth == MAX_DEPTH:
            raise reject(event, "the file is nested too deeply")
        items: list[Any] = []
        while not loader.check_event(yaml.MappingEndEvent, yaml.SequenceEndEvent):
            if (
                isinstance(event, yaml.MappingStartEvent)
                and len(items) % 2
                and _is_absent(loader.peek_event())
            ):
                raise reject(
                    loader.peek_event(),
                    f'{items[-1]!r} has no value; quote a value that begins with #, or write "" for an empty value',
                )
            items.append(node(depth + 1))
        loader.get_event()
        return _Pairs(zip(items[::2], items[1::2])) if isinstance(event, yaml.MappingStartEvent) else items

    documents: list[Any] = []
    while not loader.check_event(yaml.StreamEndEvent):
        if isinstance(start := loader.get_event(), yaml.DocumentStartEvent) and (document := node(0)) != "":
            if documents:
                raise reject(
                    start,
                    "a second document begins here; import one document at a time, "
                    "or store the whole file as one value with `kvctl put KEY <FILE`",
                )
            documents.append(document)
    if not documents:
        raise InvalidKeyFile("the file is empty")
    return documents[0]


def _is_absent(event: Any) -> bool:
    """Returns whether a YAML event stands for an omitted value, as in `color:` and `color: #f00`."""
    return (
        isinstance(event, yaml.ScalarEvent)
        and not (event.value or event.style or event.anchor)
        and event.tag in (None, "!")
    )
