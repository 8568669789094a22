"""Every example of the documentation runs and prints what its page shows (`tools/docs/examples.py`)."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tools.docs.check import ROOT, documents
from tools.docs.examples import RUN, Reader, blocks

ELSEWHERE = {
    "docs/extend/plugins.md": "tests/packaging/test_outside_plugin.py",
    "docs/extend/engines.md": "tests/packaging/test_outside_plugin.py",
    "docs/extend/transports.md": "tests/packaging/test_outside_plugin.py",
    "docs/run/recovery.md": "tests/hosts/test_recovery_page.py",
    "docs/run/setup.md": "tests/hosts/test_setup_page.py",
    "docs/run/deploy.md": "tests/hosts/test_setup_page.py",
    "docs/run/upgrades.md": "tests/hosts/test_setup_page.py",
}
"""Pages that install things, and who follows them."""

LONG = (
    "recipes.md",
    *("clustering.md", "kubernetes.md"),
    *("import-export.md", "console.md", "health.md", "limits.md", "local.md"),
    *("tutorial.md", "operations.md", "http-api.md"),
    *("coordination.md", "command-line.md", "history.md", "client.md", "etcd.md", "security.md"),
)
"""They start nodes as README.md does."""

PAGES = [
    page
    for page in documents()
    if any(block.language in RUN for block in blocks(page)) and str(page.relative_to(ROOT)) not in ELSEWHERE
]


def case(page: Path) -> Any:
    marks = [pytest.mark.needs("curl")] if "$ curl " in page.read_text("utf-8") else []
    marks += [pytest.mark.needs("etcdctl")] if "$ etcdctl " in page.read_text("utf-8") else []
    if page.name in LONG or page.parent.name == "check_schema":
        marks.append(pytest.mark.long)
    return pytest.param(page, marks=marks, id=str(page.relative_to(ROOT)))


@pytest.mark.sidecar
@pytest.mark.timeout(900)
@pytest.mark.parametrize("page", [case(page) for page in PAGES])
def test_page_examples_run_as_documented(page: Path, tmp_path: Path) -> None:
    """Commands, answers, configuration and code are as a reader will find them."""
    with Reader(tmp_path) as reader:
        reader.follow(page)


def test_multiline_shell_commands_use_backslash_continuations() -> None:
    """Otherwise the site takes the next line for output, and the copy button omits it."""
    for page in (ROOT / "docs").rglob("*.md"):
        for block in re.findall(r"```console\n(.*?)```", page.read_text("utf-8"), re.DOTALL):
            assert not re.search(r"[^\\]\n> ", block), page


def test_introductory_pages_are_tested() -> None:
    """A page that is moved is not forgotten, nor who follows one."""
    names = {str(page.relative_to(ROOT)) for page in PAGES}
    assert {
        "README.md",
        "docs/use/tutorial.md",
        "docs/reference/http-api.md",
        "docs/reference/configuration.md",
    } <= names
    for page, test in ELSEWHERE.items():
        assert page.rpartition("/")[2] in (ROOT / test).read_text("utf-8")


def test_plugin_guide_contains_the_example_plugin_files() -> None:
    """The reader copies the files, and reads the page."""
    guide, folder = (ROOT / "docs/extend/plugins.md").read_text("utf-8"), ROOT / "docs/examples/first-plugin"
    assert (folder / "raftkv.toml").read_text("utf-8") in guide
    assert (folder / "ports.py").read_text("utf-8").split("\n\n", 1)[1] in guide
    assert (folder / "test_ports.py").read_text("utf-8") in guide
