"""Follow a page of the documentation like a reader: run each example in order, and compare its output.

    with Reader(folder) as reader:
        reader.follow(Path("docs/use/tutorial.md"))      # SybilFailure names the first line that is not true

The language of a fenced block determines what happens to it:

- `console`: lines after `$ ` run in one shell for the whole page (`> ` continues a command). Their output must match
  the page, where `...` stands for anything. A command without output on the page must succeed, and print either
  nothing or what the next `json` block shows.
- `json`: the output of the previous command, compared as a document; the text `...` matches any value.
- `python`: runs in the page's namespace; with prompts, its output is compared.
- `toml`: must be a configuration that `raftkv serve` accepts; a `pyproject.toml` must only parse.
- Other languages are not tested.

Comments before a block, which renderers hide, change this:

    <!-- not run: REASON -->     skips the block; `main` lists these
    <!-- file: NAME -->          writes the block to that file in the reader's folder
    <!-- terminal: NAME -->      keeps the block's command running in its own terminal after it has printed the
                                 output shown; a later block without a command shows the output since then, and
                                 `^C`, which interrupts it

Pages use the default ports. The reader replaces them by free ones in commands, and back again in output. It runs
`make up` as `raftkv up`, which is the same once everything is installed.
"""

from __future__ import annotations

import doctest
import json
import os
import re
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from sybil import Document, Example, Region
from sybil.example import SybilFailure
from sybil.parsers.markdown.lexers import DirectiveInHTMLCommentLexer, FencedCodeBlockLexer

from raftkv_core.config import load_config
from raftkv_core.errors import RaftkvError
from raftkv_core.registry import Registry
from tools.docs.terminals import BINDS, Ports, Shell, Terminal, reader_environ

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["RUN", "Block", "Reader", "blocks", "same_document", "same_text"]

RUN = ("console", "json", "python", "toml")
"""Languages of blocks that are tested."""

_FENCED = FencedCodeBlockLexer(r"\w+")
_COMMENT = DirectiveInHTMLCommentLexer("not run|file|terminal")


class Block(NamedTuple):
    """A fenced block, with the comment before it."""

    line: int
    language: str
    body: str
    mark: str = ""
    """`not run`, `file` or `terminal`."""
    argument: str = ""


class Command(NamedTuple):
    """A command of a `console` block, and its output on the page."""

    text: str
    output: str


def blocks(path: Path) -> list[Block]:
    """Return the fenced blocks of a page, in order."""
    return [_block(example, mark) for example, mark in _marked(Document.parse(str(path), _parse))]


def _parse(document: Document) -> Iterator[Region]:
    yield from _FENCED(document)
    fenced = [(region.start, region.end) for region in _FENCED(document)]
    for region in _COMMENT(document):
        if not any(start <= region.start < end for start, end in fenced):  # otherwise it is part of an example
            yield region


def _marked(document: Document) -> Iterator[tuple[Example, Region | None]]:
    """Yield the blocks, each with the comment that applies to it."""
    mark: Region | None = None
    for example in document:
        if "directive" in example.region.lexemes:
            mark = example.region
        else:
            yield example, mark
            mark = None


def _block(example: Example, mark: Region | None) -> Block:
    lexemes = example.region.lexemes
    name, argument = (mark.lexemes["directive"], mark.lexemes["arguments"].strip()) if mark else ("", "")
    return Block(example.line + 1, lexemes["language"], str(lexemes["source"]), name, argument)


def commands(body: str) -> tuple[str, list[Command]]:
    """Split a `console` block into the text before its first command, and its commands."""
    before: list[str] = []
    found: list[tuple[list[str], list[str]]] = []
    for line in body.splitlines():
        if line.startswith("$ "):
            found.append(([line[2:]], []))
        elif found and not found[-1][1] and (line.startswith("> ") or found[-1][0][-1].endswith("\\")):
            found[-1][0].append(line.removeprefix("> "))
        else:
            (found[-1][1] if found else before).append(line)
    return "\n".join(before), [Command("\n".join(typed), "\n".join(shown)) for typed, shown in found]


def same_text(shown: str, got: str) -> bool:
    """Whether the output matches the page. `...` matches any text within a line; alone on a line, it matches any
    number of lines.

    Trailing spaces, empty lines at the start and end, and the width of the gap between columns are ignored.
    """
    pattern = "".join(
        r"(?:.*\n)*?" if line.strip() == "..." else ".*?".join(map(_literally, line.split("..."))) + r"\n"
        for line in _lines(shown)
    )
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in _lines(got))) is not None


def _literally(text: str) -> str:
    return re.sub(r"(?:\\ ){2,}", " {2,}", re.escape(text))


def _lines(text: str) -> list[str]:
    return "\n".join(line.rstrip() for line in text.splitlines()).strip("\n").splitlines()


def same_document(shown: Any, got: Any) -> bool:
    """Whether two JSON documents are equal, where the text `...` matches any value."""
    if shown == "...":
        return True
    if isinstance(shown, dict) and isinstance(got, dict):
        return shown.keys() == got.keys() and all(same_document(shown[key], got[key]) for key in shown)
    if isinstance(shown, list) and isinstance(got, list):
        return len(shown) == len(got) and all(map(same_document, shown, got))
    return bool(shown == got) and type(shown) is type(got)


class Reader:
    """A simulated reader with an empty folder, the project installed, and as many terminals as a page needs."""

    def __init__(self, folder: Path, *, enter: Sequence[str] = (), environ: Mapping[str, str] | None = None) -> None:
        """`enter` is the prefix that runs a command on a machine of the reader's own, where the page's ports are
        free. `environ` has further variables."""
        self.folder = folder
        self.ports = Ports() if enter else Ports.free()
        self._enter = enter
        self._environ = {**reader_environ(folder, self.ports), **(environ or {})}
        self._shell = Shell(folder, self._environ, enter)
        self._terminals: dict[str, Terminal] = {}
        self._namespace: dict[str, Any] = {"__name__": "example"}
        self._unshown: str | None = None
        """Output of the last command that the page has not shown yet."""

    def __enter__(self) -> Reader:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for terminal in self._terminals.values():
            terminal.close()
        self._shell.close()

    def follow(self, page: Path) -> None:
        """Run all examples of a page. Raises SybilFailure at the first that does not behave as the page says."""
        example = None
        for example, mark in _marked(Document.parse(str(page), _parse)):
            if fault := self._try(_block(example, mark)):
                raise SybilFailure(example, fault)
        if example is not None and self._unshown:
            raise SybilFailure(example, self._unread())

    def _unread(self) -> str:
        return f"the command before shows no output, and prints:\n{self._unshown}"

    def _try(self, block: Block) -> str:
        """Run a block; return its error, or an empty text."""
        if self._unshown and not (block.language == "json" and not block.mark):
            return self._unread()
        if block.mark == "not run":
            return ""
        if block.mark == "file":
            target = self.folder / block.argument
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(self.ports.real(block.body))
        run = {"console": self._console, "json": self._json, "toml": self._toml, "python": self._run_python}
        before = Path.cwd()
        os.chdir(self.folder)  # Python examples run in this process, and may create files
        try:
            return run[block.language](block) if block.language in run else ""
        except ValueError as error:  # it does not parse
            return str(error)
        finally:
            os.chdir(before)

    def _console(self, block: Block) -> str:
        before, typed = commands(block.body)
        if block.mark == "terminal":
            return self._terminal(block.argument, before, typed)
        if before:
            return f"no command printed this:\n{before}"
        for command in typed:
            got, status = self._shell.run(self._typed(command.text))
            got = self.ports.shown(got)
            if not command.output and command is typed[-1] and status == 0:
                self._unshown = got
            elif not same_text(command.output, got):
                return _difference(command.text, command.output, got)
            if not command.output and status:
                return f"$ {command.text}\nfails with status {status}, which the page does not show"
        return ""

    def _terminal(self, name: str, before: str, typed: list[Command]) -> str:
        if not typed:
            return self._interrupt(self._terminals[name], before)
        if len(typed) != 1 or (name in self._terminals and not self._terminals[name].finished()):
            return f"terminal {name}: a block is one command if none runs there, else what it printed since and ^C"
        terminal = Terminal(self._typed(typed[0].text), self.folder, self._environ, self._enter)
        self._terminals[name] = terminal
        got = terminal.wait_for(lambda text: same_text(typed[0].output, self.ports.shown(text)))
        return "" if got is None else _difference(typed[0].text, typed[0].output, self.ports.shown(got))

    def _interrupt(self, terminal: Terminal, text: str) -> str:
        """Check `text`: the output since the last check, then perhaps `^C` and the output until the command ends."""
        since, *rest = re.split(r"^\^C$", f"{text}\n", maxsplit=1, flags=re.MULTILINE)
        got = terminal.wait_for(lambda text: same_text(since, self.ports.shown(text)))
        if got is not None:
            return _difference("(what it printed since)", since, self.ports.shown(got))
        if not rest:
            return ""
        got = self.ports.shown(terminal.interrupt())
        return "" if same_text(rest[0], got) else _difference("^C", rest[0], got)

    def _typed(self, text: str) -> str:
        """Adapt a command to this machine."""
        text = re.sub(r"^make up\b", "raftkv up", self.ports.real(text))
        has_own_ports = text.startswith("raftkv ") and any(map(self._names_ports, text.split()))
        if has_own_ports or text.startswith("pytest "):  # tests choose free ports for their nodes
            text = " ".join(["env", *(f"-u {name}" for name in BINDS), text])
        return re.sub(r"^((?:env \S+ )?(?:\S+/)?raftkv up\b)(?! --help)", rf"\1 --http-port {self.ports.http}", text)

    def _names_ports(self, word: str) -> bool:
        """Whether a word names a configuration file with addresses, so that the environment must not override
        them."""
        file = self.folder / word
        return file.suffix == ".toml" and file.is_file() and "\nbind = " in file.read_text()

    def _json(self, block: Block) -> str:
        shown = json.loads(self.ports.real(block.body))
        if block.mark == "file":
            return ""
        if not self._unshown:
            return "no command before it printed this; if it is not an answer, mark it with `file` or `not run`"
        got, self._unshown = self._unshown, None
        try:
            same = same_document(json.loads(block.body), json.loads(got))
        except ValueError:
            same = False
        return "" if same else _difference("the command before", json.dumps(shown), got)

    def _toml(self, block: Block) -> str:
        table = tomllib.loads(block.body)
        if {"project", "build-system", "tool", "dependency-groups"} & set(table):
            return ""
        file = self.folder / (block.argument if block.mark == "file" else "example.toml")
        file.write_text(self.ports.real(block.body))
        try:
            load_config(file, environ={}, options={}, registry=Registry.discover())
        except RaftkvError as error:
            return str(error)
        return ""

    def _run_python(self, block: Block) -> str:
        if block.mark == "file":
            return ""
        source = self.ports.real(block.body)
        if ">>>" in source:
            test = doctest.DocTestParser().get_doctest(source, self._namespace, block.language, None, block.line)
            runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
            test.globs = self._namespace  # otherwise it would use a copy
            report: list[str] = []
            runner.run(test, out=report.append, clear_globs=False)
            return "".join(report)
        try:
            code = compile(source, f"line {block.line}", "exec", flags=annotations.compiler_flag, dont_inherit=True)
            exec(code, self._namespace)  # noqa: S102 - our own page
        except Exception:  # noqa: BLE001 - whatever an example does is reported
            return traceback.format_exc()
        return ""


def _difference(command: str, shown: str, got: str) -> str:
    return f"$ {command}\nthe page shows:\n{shown}\nit prints:\n{got}"
