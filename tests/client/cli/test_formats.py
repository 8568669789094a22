"""The formats of `raftkv import` and `export`: what a file means, why one is refused, and what comes back."""

from __future__ import annotations

import csv
import gzip
import io
import json
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest
import tomlkit
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv_client.cli import formats
from raftkv_client.cli.formats.shared_types import BadFile, Format, Row, Unfit
from raftkv_client.errors import ClientError
from tests.client.cli.samples import ETCD_ROW, SAMPLES


def read(name: str, data: str | bytes, chosen: Format | None = None) -> dict[str, str]:
    contents = formats.read(data.encode() if isinstance(data, str) else data, name, chosen)
    return {row.key.decode(): row.value.decode() for row in contents.rows}


@pytest.mark.parametrize("name", SAMPLES)
def test_format_is_detected_for_any_line_ending(name: str) -> None:
    """Its name may be missing, and a byte order mark, line breaks and empty lines make no difference."""
    text = SAMPLES[name]
    for data in (
        text.encode(),
        text.encode("utf-8-sig"),
        text.replace("\n", "\r\n").encode(),
        text.replace("\n", "\r").encode(),
        f"\n\n{text.rstrip()}".encode(),
    ):
        assert read(name, data) == read("-", data) == {"db/port": "5432"}


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.yaml", "a: NO\nb: 1.10\nc: 010\nd: 12:30\ne:\nf: ~\non: 2024-01-02", "NO|1.10|010|12:30||~|2024-01-02"),
        ("a.yaml", 'a: [NO, 1.10, "1", 010, true, ~, {b: é}]', '["NO", 1.10, "1", "010", true, null, {"b": "é"}]'),
        ("a.yaml", "a: &x {b: 1, c: 2}\nd: {c: 3, <<: *x}\ne: {}\nf: |\r\n  x\r\n  y\r\n---\n", "1|2|1|3|{}|x\ny\n"),
        ("a.json", '{"a": 1.10, "b": 1e3, "c": null, "d": [1.0, "x"], "e": true}', '1.10|1e3|null|[1.0, "x"]|true'),
        ("a.toml", "a = 0o644\nb.c = 1.10 # x\ne = false", "0o644|1.10|false"),
        ("a.toml", "d = 1979-05-27T07:32:00Z", "1979-05-27T07:32:00Z"),
        ("a.toml", "[a.x]\nb = 1\n[c]\nd = [true, 'x']\n[a.y]\nb = 2\n[[e]]\nf = 1", '1|2|[true, "x"]|[{"f": 1}]'),
        (".env", "export A='$x #y' # z\nB=\"${A}#\\n\"\n", "$x #y|${A}#\n"),
        (".env", "C = 01 # z\nD=\nE=a#b\nF='x\r\ny'", "01||a#b|x\ny"),
        ("a.csv", 'key,value\na,01234\nb," x, ""y""\r\n"\nc,\nd,\'tis', '01234| x, "y"\r\n||\'tis'),
        ("a.csv", "Settings;;\n;;\nNote;Value;Key\nx;1,5;a\n;;\n", "1,5"),
        ("a.csv", "sep=;\r\nkey;value\r\na;1,5\r\n", "1,5"),
        ("a.csv", 'key, value\na, "x, y"\n', "x, y"),
        ("a.csv", "a;1,5\nb;2\n", "1,5|2"),
        ("-", '{"key":"YWJjZGVm","value":"true","create_revision":1}', "true"),
        ("-", '{"key":"name","create_revision":1,"value":"true"}', "true"),
    ],
)
def test_untyped_import_does_not_convert_values(name: str, text: str, expected: str) -> None:
    """Nothing becomes a number, a date or a truth value on its way, and lists are JSON."""
    assert "|".join(read(name, text).values()) == expected


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.tsv", "Rome, Italy\t1\nOslo, Norway\t2\n", {"Rome, Italy": "1", "Oslo, Norway": "2"}),
        ("a.tsv", '"a\nb, c"\t1\n', {"a\nb, c": "1"}),
        ("a.csv", "Rome,Italy\t1\n", {"Rome,Italy": "1"}),
        ("a.csv", "Rome, Italy;1\n", {"Rome, Italy": "1"}),
        ("a.csv", "a|b,1\nc,2\n", {"a|b": "1", "c": "2"}),
        ("a.csv", 'key, value\na, "  "\n" b" , "> "" " \nc , x \n', {"a": "  ", " b": '> " ', "c": "x"}),
        ("a.json", '{"error":"/oops.html"}\n', {"error": "/oops.html"}),
        ("a.json", '{"end":true,"start":false}', {"end": "true", "start": "false"}),
        ("a.json", '{"key":"abc","flags":3}', {"key": "abc", "flags": "3"}),
        ("a.json", '{"key":"a","value":"1","region":"eu"}', {"key": "a", "value": "1", "region": "eu"}),
        ("a.json", '{"key":"a","value":"1"}', {"a": "1"}),
        ("a.json", '{"end":true,"revision":4,"rows":0}', {}),
    ],
)
def test_files_with_irregular_formatting_parse_to_the_same_values(
    name: str, text: str, expected: dict[str, str]
) -> None:
    """Commas in a TSV, quoted spaces and settings on one line give what a clean file gives."""
    assert read(name, text) == expected


def test_import_warns_of_guessed_headers_and_columns() -> None:
    """Titles, other columns, stray spaces and a missing header are never passed over in silence."""
    notes = formats.read(b"Title\nkey,value,owner\na ,1,me\nkey,value,owner\n", "a.csv", None).notes
    for note, word in zip(notes, ("line 1 is above", "owner", "second header", "as in 'a '"), strict=True):
        assert word in note
    assert "'\\xa0b'" in formats.read("a:\n\xa0b: 1\n".encode(), "a.yaml", None).notes[0]
    assert "read as the key 'Wort'" in formats.read(b"Wort;Wert\na;1\n", "a.csv", None).notes[0]
    assert "line 2 has a no-break" in formats.read("a:\n b:\xa01\n".encode(), "a.yaml", None).notes[0]
    assert "',' would fit too" in formats.read(b"a;1,5\n", "a.csv", None).notes[0]
    assert "a space before its quotes" in formats.read(b'a, "1"\n', "a.csv", None).notes[1]
    assert "byte order mark" in formats.read("A=1\ufeffB=2".encode(), ".env", None).notes[0]


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.toml", "a = 1\n\ufeffb = 2", "Line 2 has a byte order mark"),
        ("a.json", '{"error":{"code":"x","outcome":"unknown"}}', "export is truncated"),
        ("a.json", gzip.compress(b"{}", mtime=0), "line 1 is not UTF-8 text"),
        ("a", b"RAFTKVST\0\1", "backup.*raftkv restore"),
        ("a.db", bytes(16) + b"\xed\xda\x0c\xed", "etcd snapshot.*etcdctl get"),
        ("-", "app/colour\nblue\n", "pass --format.*-w json"),
        (".env", "A=1\n\n\nB='x\n", "line 4: expected NAME=value"),
        (".env", "A=1\nB\n", "line 2: expected NAME=value"),
        ("a.json", '{\n"a": 1,\n}', "line [23]: .*comma"),
        ("a.json", '{\n// x\n"a": 1}', "line 2: .*comments"),
        ("a.json", '{\n"a": "x', "line 2: .*truncated"),
        ("a.json", '{"a": 1, "a": 2}', "'a' occurs twice"),
        ("a.json", '{"a": 1}\n{"a": 2}', "line 2: a second JSON value"),
        ("a.json", '{"a": "\\ud800"}', "unpaired surrogate"),
        ("a.json", "[1]", "a list"),
        ("a.yaml", "a:\n\tb: 1", "line 2: .*tab"),
        ("a.yaml", "a:\xa01\nb: 2", "Line 1 has a no-break space"),
        ("a.yaml", "a: 1\na: 2", "line 2: 'a' occurs twice"),
        ("a.yaml", "a: 1\n---\nb: 2", "line 3: the file has several YAML documents"),
        ("a.yaml", "a: 1\nb: !Ref x", "line 2: the tag '!Ref'"),
        ("a.yaml", "a: {{ x }}", "line 1: .*quotes"),
        ("a.yaml", "a: &a [*a]", "contains itself"),
        ("a.yaml", f"a: &a {'x' * 999}\nb: &b [{'*a,' * 30}]\nc: [{'*b,' * 30}]", "aliases"),
        ("a.toml", "a = 1\nb = x\n", "line 2: not valid TOML"),
        ("a.toml", "[t]\na = 1\na = 2", 'line 3: .*"a" already exists'),
        ("a.csv", "key,value\na,1\nb,1,5\n", "line 3: .*double quotes"),
        ("a.csv", 'key,value\na,"1\nb,2\n', "line 2: a quoted cell"),
        ("a.csv", "key,value\na\n", "line 2: expected a key and a value"),
        ("-", f'{{"kvs":[{ETCD_ROW}],"more":true}}', "without --limit"),
        ("-", '{"kvs":[{"key":"YQ=="}]}', "without --keys-only"),
        ("-", f'{ETCD_ROW}\n{{"end":true}}', 'line 2: expected an object with a "key"'),
        ("-", '[{"key":"a","flags":0,"value":"?"}]', "not base64"),
        ("-", '{"key":"a","value":5}', "line 1: value must be text; put it in quotes"),
        ("-", '{"key":"a","value":"1","create_revision":1,"mod_revision":1}\n', "truncated"),
    ],
    ids=lambda each: each[:24] if isinstance(each, str) else "bytes",
)
def test_parse_error_names_line_and_cause(name: str, data: str | bytes, message: str) -> None:
    """The user learns what the file is, or where it is wrong."""
    with pytest.raises(BadFile, match=message):
        read(name, data)


PIECES = [
    *"a/ '\"\\=-+@#$,;:\t\r\n\x1b\x85\u2028\ufeffé",
    "1",
    "1.10",
    "1.5",
    "true",
    "NO",
    "[1]",
    '["a"]',
    "{}",
    "<<",
]
TEXTS = st.lists(st.sampled_from(PIECES), max_size=4).map("".join)


@pytest.mark.parametrize("chosen", [each for each in Format if each not in (Format.ndjson, Format.properties)])
@settings(max_examples=15)
@given(data=st.data())
def test_export_round_trips_byte_for_byte(chosen: Format, data: st.DataObject) -> None:
    """Any text fits, except into .env where a shell would run it."""
    names = (
        st.sampled_from(["A", "b_1"])
        if chosen is Format.env
        else TEXTS.map(lambda text: text.replace("/", "|") or "a")
    )
    folder = "" if chosen is Format.env else data.draw(st.sampled_from(["", "a/", "/"]))
    values = TEXTS.filter(lambda text: chosen is not Format.env or "$" not in text or not {*text} & {*"'\\\r"})
    pairs = {folder + key: value for key, value in data.draw(st.dictionaries(names, values, min_size=1)).items()}
    written = formats.write([Row(key.encode(), value.encode()) for key, value in pairs.items()], chosen)
    assert read(f"a.{chosen.value}", written) == pairs


@pytest.mark.parametrize(
    ("chosen", "key", "value"),
    [
        (Format.env, b"a/b", b""),
        (Format.env, b"B", b"it's $(date)"),
        (Format.csv, b"b", b"\xff"),
        (Format.csv, b"b", b"\0"),
        (Format.yaml, b"a", b"1"),
        (Format.consul, b"\xff", b""),
    ],
)
def test_export_names_the_key_that_its_format_cannot_hold(chosen: Format, key: bytes, value: bytes) -> None:
    """A format never gets a key that it would change or lose."""
    with pytest.raises(Unfit) as raised:
        formats.write([Row(b"A" if chosen is Format.env else b"a/x", b"1"), Row(key, value)], chosen)
    assert raised.value.key == key


def test_exports_are_safe_for_spreadsheets_shells_and_parsers(tmp_path: Path) -> None:
    """A spreadsheet and a shell run nothing, and YAML and JSON have types only where nothing is lost."""
    values = ["=1+1", "@x", "-a", " +1", "'=x", "-5", "$(echo x) `y`", "it's \"\\", "NO", "1.10", "[1, 2]"]
    rows = [Row(b"K%02d" % number, value.encode()) for number, value in enumerate(values)]
    cells = [value for _key, value in csv.reader(io.StringIO(formats.write(rows, Format.csv).decode()))]
    assert cells[1:7] == ["'=1+1", "'@x", "'-a", "' +1", "''=x", "-5"]
    (tmp_path / "env").write_bytes(formats.write(rows, Format.env))
    script = ". ./env; printf '%s\\n' " + " ".join(f'"${row.key.decode()}"' for row in rows)
    assert subprocess.check_output(["sh", "-c", script], cwd=tmp_path, text=True).splitlines() == values
    for load, chosen in ((yaml.safe_load, Format.yaml), (json.loads, Format.json)):
        assert list(load(formats.write(rows, chosen)).values()) == [*values[:5], -5, *values[6:10], [1, 2]]


@pytest.mark.parametrize("text", ["48213e07", "0918273645", "0o17", "1E3", "-.5", "1_0e3", "y", "2024-1-2"])
def test_yaml_export_quotes_ambiguous_scalars(text: str) -> None:
    """PyYAML knows only YAML 1.1, and would leave these without quotes."""
    assert formats.write([Row(text.encode(), text.encode())], Format.yaml).decode() == f"'{text}': '{text}'\n"


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.json", '{"a": "1.10", "b": 1.10, "c": {"d": [null, "é"]}, "e": {}}', '"1.10"|1.10|[null, "é"]|{}'),
        ("a.yaml", "a: True\nb:\nc: [~, 0x1F, +1_0, .5, 1.]\non: 'no'", 'true|null|[null, 31, 10, 0.5, 1.0]|"no"'),
        ("a.yaml", "a: 2024-01-02\nb: 12:30\nc: Summer sale", '"2024-01-02"|"12:30"|"Summer sale"'),
        ("a.toml", "a = 0o644\nb = 1_0.10\nc = 07:32:00\nd = false", '420|10.10|"07:32:00"|false'),
    ],
)
def test_typed_import_encodes_values_as_json(name: str, text: str, expected: str) -> None:
    """Numbers keep their digits where JSON can spell them, and dates become text."""
    assert (
        b"|".join(row.value for row in formats.read(text.encode(), name, None, typed=True).rows).decode() == expected
    )


@pytest.mark.parametrize(
    ("name", "text"), [("a.yaml", "a: no"), ("a.yaml", "a: [010]"), ("a.toml", "a = inf"), ("a.json", '{"a": NaN}')]
)
def test_typed_import_rejects_values_of_ambiguous_type(name: str, text: str) -> None:
    """As text, a flag `no` would be true for a program; as a truth value, a country would be lost."""
    with pytest.raises(BadFile, match="of 'a' is ambiguous"):
        formats.read(text.encode(), name, None, typed=True)


@pytest.mark.parametrize("chosen", [Format.json, Format.yaml, Format.toml])
def test_typed_export_round_trips_types_and_numeric_precision(chosen: Format) -> None:
    """Text that looks like something else stays text, and a stored object becomes part of the document."""
    values = [b'"true"', b"true", b'"1.10"', b"1.10", b"1e3", b"1" * 30, b'[{"a": [1, "1"]}]', b"{}", b'"a\\nb"']
    rows = [Row(b"x/%d" % number, value) for number, value in enumerate(values)]
    written = formats.write([*rows, Row(b"y", b'{"z":2}')], chosen, typed=True)
    again = formats.read(written, "-", chosen, typed=True).rows
    assert sorted(row[:2] for row in again) == [*(row[:2] for row in rows), (b"y/z", b"2")]


TOML_NAMES = st.sampled_from(["a", "b", "a.b", "é", 'q"', "x y"])
TOML_VALUES = st.recursive(
    st.integers(0, 9) | st.booleans() | st.sampled_from(["", "a\nb"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TOML_NAMES, inner, max_size=3),
    max_leaves=8,
)


@pytest.mark.long
@settings(deadline=None, derandomize=True, max_examples=200)
@given(st.dictionaries(TOML_NAMES, TOML_VALUES, min_size=1, max_size=3))
def test_toml_export_keeps_any_nesting_of_tables_and_arrays(document: dict[str, object]) -> None:
    """Tables may be empty, inside arrays, or have names that need quotes."""
    rows = [Row(name.encode(), json.dumps(value).encode()) for name, value in document.items()]
    assert tomlkit.parse(formats.write(rows, Format.toml, typed=True)).unwrap() == document


@pytest.mark.parametrize("value", [b"Summer sale", b"", b"NaN", b"1 2", b'"\\ud800"', b"[null]"])
def test_typed_export_error_reports_the_key_of_an_unsupported_value(value: bytes) -> None:
    """The value is not JSON, or TOML cannot represent it."""
    with pytest.raises(Unfit) as raised:
        formats.write([Row(b"a", b"1"), Row(b"b", value)], Format.toml, typed=True)
    assert raised.value.key == b"b"


def test_missing_yaml_library_error_names_the_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client may have been installed with typer alone."""
    monkeypatch.delitem(sys.modules, f"{formats.__name__}.yaml_file", raising=False)
    monkeypatch.setitem(sys.modules, "yaml", None)
    with pytest.raises(ClientError, match=r"needs the module yaml.*raftkv_client\[cli\]"):
        read("a.yaml", "a: 1")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("db.port=5432\nempty=\nhome=${HOME}\n", {"db.port": "5432", "empty": "", "home": "${HOME}"}),
        ("url=https\\://a\\=b\nname=M\\u00fcller \\ud83d\\ude00", {"url": "https://a=b", "name": "Müller 😀"}),
        ('a=ab #1\nb=x \nc=it\'s\nd="x" or "y"', {"a": "ab #1", "b": "x ", "c": "it's", "d": '"x" or "y"'}),
        ("! x\\\n # y\na.b = c d\ne: f\n\tg h\ni\nj==", {"a.b": "c d", "e": "f", "g": "h", "i": "", "j": "="}),
        ("a=1,\\\r\n   #2,\\\r  3\nb=C:\\\\\nc=\\\n\nd=x\\", {"a": "1,#2,3", "b": "C:\\", "c": "", "d": "x"}),
        ('a\\ b\\:c=\\t\\n\\q\\\\u0041\nd=\\"x"\nexport=1', {"a b:c": "\t\nq\\u0041", "d": '"x"', "export": "1"}),
        ("a='{0}' is bad\nb='90s\nc=it's", {"a": "'{0}' is bad", "b": "'90s", "c": "it's"}),
        ('{"a": {"b": 1}}', {"a/b": "1"}),
    ],
)
def test_properties_file_gets_the_values_that_java_reads(text: str, expected: dict[str, str]) -> None:
    """Escapes, separators, comments and continued lines follow Java's rules, unless the content is JSON."""
    assert read("application.properties", text) == expected


@pytest.mark.parametrize(
    ("line", "cause", "as_env"),
    [
        ('a="x y" # z', "keeps the quotes", "x y"),
        ("a='x'", "keeps the quotes", "x"),
        ('a="BEGIN\nb==\nEND"', "keeps the quotes", "BEGIN\nb==\nEND"),
        ('a="cd /srv\nmake \\\nall"', "keeps the quotes", "cd /srv\nmake \\\nall"),
        ("export a=1", "`export` as a name", "1"),
        ("a=C:\\users #1", "four hexadecimal digits", "C:\\users"),
        ("a=\\ud83d", "surrogate", "\\ud83d"),
    ],
)
def test_ambiguous_properties_file_is_refused_unless_its_format_is_given(line: str, cause: str, as_env: str) -> None:
    """The error names line and cause, and --format env reads the same file as a .env file."""
    with pytest.raises(BadFile, match=f"line 2: .*{cause}"):
        read("a.properties", f"\n{line}\n")
    assert read("a.properties", line, Format.env) == {"a": as_env}


def test_properties_file_that_is_also_toml_warns_if_its_keys_differ() -> None:
    """TOML would split a name at its dots."""
    (note,) = formats.read(b"db.port = 1\n", "a.properties", None).notes
    assert "--format toml for keys such as 'db/port'" in note
    assert formats.read(b"port = 1\n", "a.properties", None).notes == []


@pytest.mark.parametrize("name", ["-", "app.yaml", "app.properties"])
def test_format_properties_applies_javas_rules_whatever_the_name(name: str) -> None:
    """The option also settles that quotes are part of a value."""
    text = 'url=jdbc\\:h2\nname=M\\u00fcller\nsecret=ab #1\nquoted="x"\n'
    expected = {"url": "jdbc:h2", "name": "Müller", "secret": "ab #1", "quoted": '"x"'}
    assert read(name, text, Format.properties) == expected


@pytest.mark.parametrize("name", ["-", "/dev/fd/63"])
@pytest.mark.parametrize("line", [r"a=b\:c", r"a=M\u00fcller", r"a=logs\\app", r"a=it's\t", r"a\:b=c", "a=1,\\\n 2"])
def test_piped_env_with_an_unquoted_backslash_is_refused(name: str, line: str) -> None:
    """Java would read another value, so the error names the line and asks for the format."""
    with pytest.raises(BadFile, match=r"line 2: .*--format properties or --format env"):
        read(name, f"first=1\n{line}\n")


@pytest.mark.parametrize(
    ("name", "text", "chosen", "value"),
    [
        ("-", r'{"a": "M\u00fcller"}', None, "Müller"),
        ("-", r'a="b\tc"', None, "b\tc"),
        ("-", r"export a='C:\users'", None, r"C:\users"),
        ("-", "a='one\ntwo=\\:'", None, "one\ntwo=\\:"),
        ("-", "# C:\\users\na=1 # or \\:", None, "1"),
        ("-", r"a=b\:c", Format.env, r"b\:c"),
        (".env", r"a=b\:c", None, r"b\:c"),
    ],
)
def test_unambiguous_backslash_is_accepted(name: str, text: str, chosen: Format | None, value: str) -> None:
    """Backslashes in JSON, quotes and comments, or with a known format, are imported without a warning."""
    contents = formats.read(text.encode(), name, chosen)
    assert ([row.value.decode() for row in contents.rows], contents.notes) == ([value], [])


def test_java_escapes_in_other_piped_formats_are_reported() -> None:
    """The warning for YAML and the syntax error for TOML both name the option."""
    assert "--format properties" in formats.read(b"a: b\\:c\n", "-", None).notes[0]
    with pytest.raises(BadFile, match="--format properties"):
        read("-", "a = b\\:c\n")


@pytest.mark.parametrize("encoding", ["iso-8859-1", "cp1252", "utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_file_is_read_in_the_given_encoding(encoding: str) -> None:
    """Each encoding gives the same UTF-8 values."""
    data = "# für\r\ngreeting=Grüße\r\n".encode(encoding)
    (row,) = formats.read(data, "a.properties", None, encoding=encoding).rows
    assert (row.key, row.value) == (b"greeting", "Grüße".encode())


@pytest.mark.parametrize(
    ("data", "encoding", "cause"),
    [
        ("city=München\n".encode() + b"# ge\xe4ndert\n", "UTF-8", "line 2 is not UTF-8 text; .*--encoding"),
        (b"\xef\xbb\xbfa=1\rb=2\r\n\xfc", "UTF-8", "line 3 is not UTF-8 text"),
        ("a=1\n".encode("utf-16"), "UTF-8", "line 1 is not UTF-8 text; .*--encoding"),
        ("a=1\n".encode("utf-16-le"), "UTF-8", "line 1 has a NUL.*--encoding"),
        ("a=\u010a\nb=2".encode("utf-16")[:-1], "utf-16", "line 2 is not utf-16 text"),
        (b"a=1\nb=\0", "latin-1", "line 2 has a NUL"),
        (b"a=1", "klingon", "'klingon' is not a text encoding"),
        (b"a=1", "hex", "'hex' is not a text encoding"),
    ],
)
def test_file_that_does_not_decode_is_refused(data: bytes, encoding: str, cause: str) -> None:
    """No other encoding is tried, even for Java's properties."""
    with pytest.raises(BadFile, match=cause):
        formats.read(data, "a.properties", None, encoding=encoding)


@pytest.mark.parametrize(
    ("name", "make_text", "cause"),
    [
        ("a.json", lambda: json.dumps({"x" * 150_000: dict.fromkeys(range(1_000))}), "key 'xx.* more than 4096"),
        (".env", lambda: f'B=1\nA="{"x" * 2_000_000}"', "line 2: the value of 'A' has more than"),
        (".env", lambda: f"export A='{'x' * 2_000_000}", "line 1: the value of 'A' has more than"),
        ("a.properties", lambda: f'A="{"x" * 2_000_000}"', "keeps the quotes"),
    ],
    ids=["long name", "long value", "open quote", "properties"],
)
def test_oversized_input_is_refused_with_little_memory(name: str, make_text: Callable[[], str], cause: str) -> None:
    """The limit is checked before a parser multiplies the input's size."""
    data = make_text().encode()
    tracemalloc.start()
    try:
        with pytest.raises(BadFile, match=cause):
            read(name, data)
        _current_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 50 << 20


def test_escapes_do_not_count_twice_against_the_limit_of_a_value(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quoted value of exactly the limit is accepted, although its text in the file is longer."""
    for module in ("limits", "env_file"):
        monkeypatch.setattr(f"raftkv_client.cli.formats.{module}.LARGE_VALUE_BYTES_MAX", 4)
    assert read(".env", 'A="\\"\\n\\n\\\\"\nB=12') == {"A": '"\n\n\\', "B": "12"}
    with pytest.raises(BadFile, match="more than 4 bytes"):
        read(".env", 'A="\\"\\n\\n\\\\5"')


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("a.json", '{"image/png": 5}', "'image/png' has a slash"),
        ("a.json", f'{{"a": [{"9" * 10_000}]}}', "number in 'a' has too many digits"),
        ("a.yaml", f"a: 0x{'9' * 10_000}", "number in 'a' has too many digits"),
        ("a.json", '{"a":' * 200 + "1" + "}" * 200, "more than 100 levels"),
        ("a.json", '{"a":' + "[" * 200 + "]" * 200 + "}", "more than 100 levels"),
        ("-", '{"end": true}', "read as ndjson.*--format"),
    ],
    ids=["slash", "decimal", "hexadecimal", "deep mappings", "deep lists", "like an export"],
)
def test_typed_document_that_would_not_come_back_is_refused(name: str, text: str, cause: str) -> None:
    """The error names the cause."""
    with pytest.raises(BadFile, match=cause):
        formats.read(text.encode(), name, None, typed=True)
