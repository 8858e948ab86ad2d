"""The files of `kvctl export` and `kvctl import`."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.cli.key_files import InvalidKeyFile, Writer, parse

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"]
data = st.binary() | st.text().map(str.encode) | st.text(' \t\r\n\\"#:-é😀').map(str.encode)


@given(st.dictionaries(data.filter(bool), data), st.sampled_from(["json", "yaml"]), st.booleans())
@example({b"k" * 2000: b"base64:AA==", b"base64:AA==": b'{"base64": "AA=="}', b"\0": b""}, "yaml", True)
def test_every_key_and_value_round_trips(values, suffix, has_name):
    writer = Writer(is_yaml=suffix == "yaml")
    text = "".join(writer.entry(*pair) for pair in values.items()) + writer.end()
    assert parse(text.encode(), f"keys.{suffix}" if has_name else "-").values == values


def encoded(text, encoding):
    """Encodes text as an editor does: with a byte order mark, unless the encoding is plain UTF-8."""
    return (f"\ufeff{text}" if encoding.startswith("utf-16") else text).encode(encoding)


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_yaml_values_stay_as_they_were_typed(encoding, newline):
    text = "---\na:\tno\nb: 010\nc: 1.10\t# note\nd: ~\n\t\ne: ''\non: 1:30\nf: |\n  x\ty\ng: !!binary AP8=\n"
    expected = {b"a": b"no", b"b": b"010", b"c": b"1.10", b"d": b"~", b"e": b"", b"on": b"1:30"}
    expected |= {b"f": b"x\ty\n", b"g": b"\0\xff"}
    assert parse(encoded(text.replace("\n", newline), encoding)).values == expected


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("name", ["keys.json", "-"])
def test_json_from_windows_is_read_as_json(encoding, name):
    """YAML would read this null as text."""
    text = '\r\n[{"key": "é", "flags": 0,\r\n"value": null}]\r\n'
    assert parse(encoded(text, encoding), name).values == {"é".encode(): b""}


@pytest.mark.parametrize("encoding", ["cp1252", "cp437", "mac-roman"])
@pytest.mark.parametrize("name", ["keys.json", "keys.yaml", "-"])
def test_another_encoding_is_rejected_with_advice(encoding, name):
    with pytest.raises(InvalidKeyFile, match=r"save (it|the file) as UTF-8"):
        parse('{"a": "café"}'.encode(encoding), name)


@pytest.mark.parametrize(
    "entry", ["color: #f00", "color:", "color:\t", "color: !", "? color", '"color": # "x"']
)
@pytest.mark.parametrize("rest", ["", "\n", "\r\nb: 2\r\n"])
def test_an_absent_yaml_value_is_rejected(entry, rest):
    with pytest.raises(InvalidKeyFile, match=r"line [23]: 'color' has no value; quote"):
        parse(f"a: 1\n{entry}{rest}".encode())


@pytest.mark.parametrize("value", ['""', "''", '"" # note', "|", "!!str", '{base64: ""}', '!!binary ""'])
def test_an_explicit_empty_yaml_value_is_accepted(value):
    assert parse(f"a: {value}\nb: '#f00'".encode()).values == {b"a": b"", b"b": b"#f00"}


def test_json_numbers_stay_as_they_were_typed():
    assert parse(b'{\t"a": 1.10, "b": 1e3, "c": true}').values == {b"a": b"1.10", b"b": b"1e3", b"c": b"true"}


@pytest.mark.parametrize("suffix", ["json", "yaml"])
def test_an_interrupted_export_is_not_a_valid_file(suffix):
    writer, text = Writer(is_yaml=suffix == "yaml"), ""
    for pair in (b"a", b""), (b"b", b"\xff"), (b"c" * 2000, b'"'), (b"d", b"text"):
        text += writer.entry(*pair)
        with pytest.raises(InvalidKeyFile, match=r"invalid (JSON|YAML)"):
            parse(text.encode(), f"keys.{suffix}")


def test_consul_flags_are_optional():
    parsed = parse(b'[{"key": "a", "value": "AP8="}]')
    assert (parsed.values, parsed.flagged) == ({b"a": b"\0\xff"}, [])


def test_an_export_from_consul_is_read():
    parsed = parse(b'[{"key": "a", "flags": 7, "value": "AP8="}, {"key": "dir/", "flags": 0, "value": null}]')
    assert (parsed.values, parsed.flagged) == ({b"a": b"\0\xff", b"dir/": b""}, [b"a"])


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "the file is empty"),
        (b"just text", "expected a mapping"),
        (b"a: 1\na: 2", "'a' appears twice"),
        (b'{"a": "1", "base64:YQ==": "2"}', "'a' appears twice"),
        (b"db:\n  port: 1", "the value of 'db' is not text"),
        (b"a: [[base64, AA==]]", "the value of 'a' is not text"),
        (b'{"a": null}', "is null"),
        (b'{"": "x"}', "a key is empty"),
        (b'{"a": "1",\n"b"', "line 2: invalid JSON"),
        (b"a: 1\n\tb: 2", "line 2: invalid YAML"),
        (b"a: &secret", "line 1: anchors"),
        (b"a: !important", "line 1: the tag"),
        (b"a: 1\n---\nb: 2", "line 2: a second document"),
        (b'{"a": {"base64": "?"}}', "not valid base64"),
        (b'[{"key": "a", "value": 5432}]', "not in Consul's format"),
        (b"- {key: a, value: true}", "not in Consul's format"),
        (b'{"a": "\\ud800"}', "unpaired surrogate"),
        (b"a: caf\xe9", "save the file as UTF-8"),
        ("a: 1".encode("utf-16-le"), "save the file as UTF-8"),
        ("a: 1".encode("utf-32"), "save the file as UTF-8"),
        (b"a:\n  base64: #AA==", "'base64' has no value"),
        (b"- key: a\n  flags: 0\n  value:", "'value' has no value"),
        (b"a: " + b"[" * 50, "nested too deeply"),
    ],
)
def test_an_invalid_file_is_rejected_with_the_reason(content, reason):
    with pytest.raises(InvalidKeyFile, match=reason):
        parse(content)
