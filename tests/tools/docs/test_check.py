"""The documentation check finds faults that a reader would run into."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.docs.check import check_file, documents

GOOD = """# A page

See [below](#the-2nd-part), [another](other.md#its-heading "title") and [elsewhere](https://example.com/x).
Code such as `a[0](b)` is no link.

## The 2nd part!

```python
>>> 1 + 1
2
```
- in a list:
  ```toml
  [storage]
  use = "lmdb"
  ```
```console
$ [no](link)
```
"""


def check(tmp_path: Path, text: str) -> list[str]:
    (tmp_path / "other.md").write_text("# Its heading\n")
    page = tmp_path / "page.md"
    page.write_text(text)
    return check_file(page)


def test_every_document_passes_the_docs_check() -> None:
    """This check takes seconds. The matrix builds the site, which finds more."""
    assert [fault for path in documents() for fault in check_file(path)] == []


def test_good_page_passes(tmp_path: Path) -> None:
    """Valid links, headings and examples pass."""
    assert check(tmp_path, GOOD) == []


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("[x](gone.md)", "page.md: link to gone.md: no such file"),
        ("[x](other.md#gone)", "page.md: link to other.md#gone: no such heading"),
        ("[x](#gone)", "page.md: link to #gone: no such heading"),
        ("\n```toml\n[a\n```\n", "page.md:3: toml: "),
        ("```json\n{'a': 1}\n```\n", "page.md:2: json: "),
        ("```python\ndef f(:\n```\n", "page.md:2: python: "),
        ("```sh\nmake up\n```\n", "page.md:2: commands must be tested"),
        ("<!-- not run: -->\n```console\n$ x\n```\n", "page.md:3: not run, without a reason"),
    ],
)
def test_error_is_reported_with_its_line(tmp_path: Path, text: str, fault: str) -> None:
    """Each kind of fault is found, with the line number for an example."""
    (found,) = check(tmp_path, text)
    assert found.startswith(fault)
