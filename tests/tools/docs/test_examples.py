"""The runner of the documentation's examples finds those that are wrong."""

from __future__ import annotations

from pathlib import Path

import pytest
from sybil.example import SybilFailure

from tools.docs.examples import Reader, blocks, same_document, same_text

GOOD = """# A page

```console
$ word=hello
$ echo $word
hello
$ printf 'a\\nb\\nc\\n'
a
...
$ cat <<END
> x1y
> END
x...y
$ echo '{"a": [1, "x"]}'
```
```json
{"a": [1, "..."]}
```

<!-- file: notes/one.json -->
```json
{"two": 2}
```
```console
$ cat notes/one.json
{"two": 2}
```

```python
def value() -> Unknown:
    return 3
```
```python
>>> value()
3
```

<!-- terminal: other -->
```console
$ sh -c 'echo begun; while [ ! -e go ]; do sleep 0.05; done; echo gone'
begun
```
```console
$ touch go
```

<!-- not run: it would take a year -->
```console
$ sleep 31536000
```
```text
anything
```
"""


KILL = """```console
$ sh -c 'sleep 60 & echo $! > pid; wait' >/dev/null 2>&1 &
$ while [ ! -s pid ]; do sleep 0.05; done
$ kill -9 $(cat pid)
$ kill -0 $(cat pid) 2>/dev/null || echo gone
gone
```
"""


def follow(folder: Path, text: str) -> None:
    page = folder / "page.md"
    page.write_text(text)
    with Reader(folder / "reader") as reader:
        reader.follow(page)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "reader").mkdir()
    return tmp_path


def test_page_with_correct_examples_passes(folder: Path) -> None:
    """Commands share a shell, code shares its names, files are written, terminals run in parallel, and examples
    marked "not run" are skipped."""
    follow(folder, GOOD)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("```console\n$ echo a\nb\n```", "the page shows:\nb\nit prints:\na"),
        ("```console\n$ echo a\n```", "shows no output, and prints:\na"),
        ("```console\n$ echo a\n$ echo b\nb\n```", "it prints:\na"),
        ("```console\n$ echo a\n```\n\n```console\n$ true\n```", "shows no output, and prints:\na"),
        ("```console\n$ true\na\n```", "the page shows:\na"),
        ("```console\n$ false\n```", "fails with status 1"),
        ("```console\na\n```", "no command printed this"),
        ("```console\n$ exit 3\n```", "no end"),
        ('```console\n$ echo \'{"a": 1}\'\n```\n```json\n{"a": 2}\n```', 'it prints:\n{"a": 1}'),
        ('```console\n$ echo a\n```\n```json\n{"a": 2}\n```', "it prints:\na"),
        ("```json\n{}\n```", "no command before it printed this"),
        ("```json\n{'a'}\n```", "Expecting"),
        ("```python\n1 / 0\n```", "ZeroDivisionError"),
        ("```python\n>>> 1 + 1\n3\n```", "Got:\n    2"),
        ("```toml\n[log]\nsink = true\n```", "unknown key log.sink"),
        ("```toml\n[log\n```", "Expected"),
        ("<!-- terminal: t -->\n```console\n$ echo a\nb\n```", "it prints:\na"),
        ("<!-- terminal: t -->\n```console\n$ echo a\na\n$ echo b\nb\n```", "a block is one command"),
    ],
)
def test_wrong_example_is_reported_with_its_line(folder: Path, text: str, fault: str) -> None:
    """Each kind of example fails when it differs from the page, and the report names the line."""
    with pytest.raises(SybilFailure) as caught:
        follow(folder, f"# Page\n\n{text}\n")
    assert "page.md, line" in str(caught.value)
    assert fault in str(caught.value)


def test_ctrl_c_in_an_example_interrupts_the_running_command(folder: Path) -> None:
    """`^C` reaches the command, and its output before and after is compared."""
    page = """
<!-- terminal: t -->
```console
$ sh -c 'trap "echo over; exit" INT; echo begun; while true; do sleep 0.05; done'
begun
```
<!-- terminal: t -->
```console
^C
{after}
```
"""
    follow(folder, page.format(after="over"))
    (folder / "again" / "reader").mkdir(parents=True)
    with pytest.raises(SybilFailure, match="it prints:\nover"):
        follow(folder / "again", page.format(after="still here"))


@pytest.mark.parametrize(
    ("shown", "got", "same"),
    [
        ("a...c", "abbc", True),
        ("a...c", "a\nc", False),
        ("...\nb", "b", True),
        ("...\nb", "a\na\nb", True),
        ("a\n...", "a", True),
        ("a  \n\n", "\na", True),
        ("a.c", "abc", False),
        ("", "", True),
        ("...", "", True),
        ("", "a", False),
    ],
)
def test_ellipsis_matches_any_text(shown: str, got: str, same: bool) -> None:
    """Within a line, `...` matches any text; as a whole line, it matches any lines. Nothing else is special."""
    assert same_text(shown, got) is same


def test_json_documents_are_compared_structurally() -> None:
    """Order and layout do not matter, types do."""
    assert same_document({"a": 1, "b": ["..."]}, {"b": [{"c": 2}], "a": 1})
    assert not same_document({"a": 1}, {"a": True})
    assert not same_document({"a": "..."}, {"a": 1, "b": 1})
    assert not same_document(["...", "..."], [1])


def test_markdown_code_blocks_are_parsed_with_their_preceding_directive_comment(tmp_path: Path) -> None:
    """Each block has its line, language, text and reason not to run. A comment inside a block belongs to it."""
    page = tmp_path / "page.md"
    page.write_text("<!-- not run: too long -->\n```console\n$ a\n```\n- or:\n  ```text\n  <!-- file: x -->\n  ```\n")
    first, second = blocks(page)
    assert (first.line, first.language, first.body, first.mark, first.argument) == (
        *(3, "console", "$ a\n", "not run", "too long"),
    )
    assert (second.language, second.body, second.mark) == ("text", "<!-- file: x -->\n", "")


def test_kill_waits_for_the_process_to_exit(folder: Path) -> None:
    """The next command finds the state that a human reader, who is slower than a machine, would find."""
    follow(folder, KILL)
