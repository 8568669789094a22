"""Scaffolds a plugin project for `raftkv plugins new`, by renaming an example from the plugin guide.

The examples are working projects in `docs/examples`, so no template can differ from what the guide shows and tests.
The example of consensus takes its engine from the plugin `solo`, for the same reason.
"""

from __future__ import annotations

import builtins
import io
import keyword
import re
import shutil
import tokenize
from importlib import resources
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from raftkv_core import __version__
from raftkv_core._util.suggest import did_you_mean
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_core.registry.loading import name_error
from raftkv_server.process.build_info import installed_from

__all__ = ["EXAMPLES", "example_files", "write_project"]

EXAMPLES: Final = {
    "storage": "raftkv-storage-sqlite",
    "consensus": "raftkv-consensus-mine",
    "transport": "raftkv-transport-lines",
    "middleware": "raftkv-stopwatch",
    "sign_in": "raftkv-introspect",
    "write_check": "raftkv-freeze",
    "service": "raftkv-webhook",
}
"""The example of each kind. The last word is the name of its plugin."""

NAME_CHARACTERS_MAX: Final = 40

_PATTERNS: Final = ("*.md", "*.py", "*.toml", "tox.ini", "raftkv_*/*.py", "tests/*.py")
"""An example's own files, without what an installation or a node left there. setup.py packs the same."""


def write_project(kind: str, name: str, parent: Path) -> Path:
    """Create a plugin project in a new directory in `parent`, as a renamed copy of the example for that `kind`.

    Returns the directory. Raises ConfigError for bad input.
    """
    if kind not in EXAMPLES:
        raise ConfigError(
            f"there is no project for the kind {kind!r}; choose one of {', '.join(EXAMPLES)}."
            + did_you_mean(kind, EXAMPLES)
        )

    example_project = EXAMPLES[kind]
    example_name = example_project.rpartition("-")[2]
    files = example_files(kind)
    folder = parent / _rename(example_project, example_name, name)
    problem = _name_error(kind, name, folder.name) or _clash_in(files, example_name, name)
    if problem:
        raise ConfigError(f"cannot name the plugin {name!r}: {problem}; choose another name")

    renamed = {_rename(path, example_name, name): _rename(text, example_name, name) for path, text in files.items()}
    _pin_raftkv_version(renamed)
    _write_new_folder(folder, renamed)
    return folder


def _write_new_folder(folder: Path, files: dict[str, str]) -> None:
    """Create `folder` with `files`, given as {path: text}. After a failure, no partial project is left."""
    try:
        folder.mkdir()
    except FileExistsError:
        raise ConfigError(f"{folder} exists and was not changed; move it away, or choose another name") from None

    try:
        for path, text in files.items():
            (folder / path).parent.mkdir(exist_ok=True)
            (folder / path).write_text(text, "utf-8")
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def example_files(kind: str) -> dict[str, str]:
    """Return the files of the example project for a plugin kind, as {path: text}.

    A wheel has the examples beside this module.
    """
    packed = Path(__file__).with_name("examples")
    folder = (packed if packed.is_dir() else Path(__file__).parents[2] / "docs" / "examples") / EXAMPLES[kind]
    paths = sorted(path for pattern in _PATTERNS for path in folder.glob(pattern))
    if not paths:
        raise ConfigError(f"this installation lacks the example {folder}; reinstall RaftKV")
    files = {path.relative_to(folder).as_posix(): path.read_text("utf-8") for path in paths}
    if kind == "consensus":
        engine = (resources.files("raftkv_consensus_solo") / "solo_consensus.py").read_text("utf-8")
        files["raftkv_consensus_mine/engine.py"] = _rename(engine, "solo", "mine")
    return files


def _name_error(kind: str, name: str, distribution: str) -> str:
    """Return why a new plugin in the package `distribution` cannot have this name; "" if it can."""
    syntax_error = name_error(name)
    if syntax_error:
        return syntax_error
    if len(name) > NAME_CHARACTERS_MAX:
        return f"it has more than {NAME_CHARACTERS_MAX} characters"
    if keyword.iskeyword(name):
        return "it is a keyword of Python"

    installed_plugin = Registry.discover().find(kind, name)
    if installed_plugin:
        return f"{installed_plugin.distribution} has a plugin of that name"
    module = distribution.replace("-", "_")
    if find_spec(module):
        return f"the module {module} exists already"
    return ""


def _clash_in(files: dict[str, str], old: str, name: str) -> str:
    """Return an error message if renaming the example would shadow another identifier; otherwise ""."""
    used = {
        token.string
        for path, text in files.items()
        if path.endswith(".py")
        for token in tokenize.generate_tokens(io.StringIO(text).readline)
        if token.type == tokenize.NAME
    }
    renamed = {_rename(each, old, name) for each in used if _rename(each, old, name) != each}
    clashes = renamed & {*used, *dir(builtins)}
    return f"{min(clashes)} is already a name in the generated code" if clashes else ""


def _rename(text: str, old: str, name: str) -> str:
    """Replace the example's name, matching each occurrence's case style. `sqlite3` and `SQLite` stay."""
    words = re.split("[-_]", name)
    spellings = {
        rf"(?<=_){old}(?![a-z0-9])|\b{old}(?=_)": "_".join(words),
        rf"(?<=-){old}\b": "-".join(words),
        rf"\b{old}\b": name,
        rf"{old.title()}(?![a-z])": "".join(word.capitalize() for word in words),
        rf"\b{old.upper()}\b": "_".join(words).upper(),
    }
    replacements = list(spellings.values())
    pattern = "|".join(f"({each})" for each in spellings)
    return re.sub(pattern, lambda match: replacements[(match.lastindex or 1) - 1], text)


def _pin_raftkv_version(files: dict[str, str]) -> None:
    """Edit a new plugin project's `files` to depend on the running RaftKV release.

    tox is configured to install RaftKV from the same source as this installation.
    """
    source = installed_from()
    requirement = f"raftkv[testing] @ {source}" if source else f"raftkv[testing]=={__version__}"
    files["tox.ini"] = re.sub(r"(?m)^deps = .*", lambda _line: f"deps = {requirement}", files["tox.ini"])
    files["pyproject.toml"] = re.sub(r'"raftkv~=.*?"', f'"raftkv~={__version__}"', files["pyproject.toml"])
