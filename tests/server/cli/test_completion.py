"""Shell completion works in real shells, installed as the documentation says."""

from __future__ import annotations

import os
import pty
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

SCRIPTS = Path(sys.executable).parent
FILES = {
    "bash": ".bash_completions/raftkv.sh",
    "zsh": ".zfunc/_raftkv",
    "fish": ".config/fish/completions/raftkv.fish",
}
SHELLS = [
    "bash",
    pytest.param("zsh", marks=pytest.mark.needs("zsh")),
    pytest.param("fish", marks=pytest.mark.needs("fish")),
]
DEADLINE_S = 120.0


def environ(home: Path) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "XDG_", "BASH"))}
    return {**kept, "HOME": str(home), "PATH": f"{SCRIPTS}:{os.environ['PATH']}", "TERM": "xterm", "PS1": "> "}


def run(home: Path, *command: str) -> str:
    done = subprocess.run(
        command, env=environ(home), cwd=home, capture_output=True, text=True, timeout=60, check=True
    )
    return done.stdout


def install(home: Path, shell: str) -> Path:
    """Type the documented command into that shell."""
    run(home, shell, "-c", "raftkv --install-completion; true")
    file = home / FILES[shell]
    assert file.is_file()
    return file


def completed(home: Path, line: str) -> list[str]:
    """Return fish's completions for a line."""
    return [word.split("\t")[0] for word in run(home, "fish", "-c", f"complete -C'{line}'").splitlines()]


class Interactive:
    """A shell on its own terminal."""

    def __init__(self, home: Path, *command: str) -> None:
        self._fd, slave = pty.openpty()
        self._process = subprocess.Popen(
            command,
            env=environ(home),
            cwd=home,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            start_new_session=True,
        )
        os.close(slave)
        self.shown = ""

    def __enter__(self) -> Interactive:
        return self

    def __exit__(self, *error: object) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        os.close(self._fd)

    def type(self, text: str) -> None:
        self.shown = ""
        os.write(self._fd, text.encode())

    def wait_for(self, text: str) -> None:
        end = time.monotonic() + DEADLINE_S
        while text not in self.shown:
            ready = select.select([self._fd], [], [], max(0.0, end - time.monotonic()))[0]
            assert ready, f"{text!r} was not shown; there is {self.shown!r}"
            self.shown += os.read(self._fd, 1 << 16).decode(errors="replace")


@pytest.mark.parametrize("shell", SHELLS)
def test_install_completion_detects_the_shell(shell: str, tmp_path: Path) -> None:
    """`raftkv --install-completion` finds out which shell it was typed into, and writes that shell's file."""
    assert "_RAFTKV_COMPLETE" in install(tmp_path, shell).read_text()


@pytest.mark.long
def test_bash_completes_after_a_tab(tmp_path: Path) -> None:
    """In a new bash, `raftkv conf<TAB>` becomes `raftkv config`, and the completed command runs."""
    install(tmp_path, "bash")
    with Interactive(tmp_path, "bash", "--noprofile", "-i") as shell:
        shell.type("echo be''gun\n")
        shell.wait_for("begun")
        shell.type("raftkv conf\t")
        shell.wait_for("raftkv config ")
        shell.type("sho\t")
        shell.wait_for("show ")
        shell.type("--js\t\n")
        shell.wait_for('"data_dir": "')


@pytest.mark.long
@pytest.mark.needs("zsh")
def test_zsh_completes_after_a_tab(tmp_path: Path) -> None:
    """zsh completes too; the first tab of a session only loads the completion."""
    install(tmp_path, "zsh")
    with Interactive(tmp_path, "zsh", "-i") as shell:
        shell.type("echo be''gun\n")
        shell.wait_for("begun")
        shell.type("raftkv conf\t")
        shell.wait_for("conf\a")
        shell.type("\t")
        shell.wait_for("ig")


@pytest.mark.long
@pytest.mark.needs("fish")
def test_fish_shell_completes_subcommands_options_and_engine_names(tmp_path: Path) -> None:
    """fish completes commands, subcommands, options and the installed engines."""
    install(tmp_path, "fish")
    assert completed(tmp_path, "raftkv config ") == ["check", "new", "schema", "secret", "show"]
    assert completed(tmp_path, "raftkv up --data") == ["--data-dir"]
    assert completed(tmp_path, "raftkv config new --consensus so") == ["solo"]


@pytest.mark.long
@pytest.mark.needs("fish")
def test_plugin_commands_and_engines_are_completed(tmp_path: Path) -> None:
    """Completion covers the plugins' commands, their options, and engine names."""
    install(tmp_path, "fish")
    assert completed(tmp_path, "raftkv ge") == ["get"]
    assert completed(tmp_path, "raftkv put --idem") == ["--idempotency-key"]
    assert set(completed(tmp_path, "raftkv up --storage ")) - {"sqlite"} == {"lmdb", "memory"}


@pytest.mark.long
def test_long_completion_description_stays_on_one_line(tmp_path: Path) -> None:
    """fish would offer its second line as a command."""
    asked = "_RAFTKV_COMPLETE=complete_fish", "_TYPER_COMPLETE_FISH_ACTION=get-args"
    lines = run(tmp_path, "env", *asked, "_TYPER_COMPLETE_ARGS=raftkv config ", "COLUMNS=30", "raftkv").splitlines()
    assert sorted(line.partition("\t")[0] for line in lines) == ["check", "new", "schema", "secret", "show"]


@pytest.mark.parametrize("line", ["raftkv g", "raftkv up --storage l", "raftkv config sh"])
@pytest.mark.long
def test_completion_does_not_import_plugin_dependencies(line: str, tmp_path: Path) -> None:
    """The user waits for a completion, so it imports only the modules that know the names."""
    words = line.split(" ")
    code = (
        "import atexit, sys; from raftkv_server.cli import main\n"
        "atexit.register(lambda: print('IMPORTED', *sys.modules))\n"
        "sys.exit(main())"
    )
    variables = {"COMP_WORDS": line, "COMP_CWORD": str(len(words) - 1), "_RAFTKV_COMPLETE": "complete_bash"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**environ(tmp_path), **variables},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    offered, _, imported = done.stdout.partition("IMPORTED")
    assert offered.split(), done
    libraries = {"lmdb", "falcon", "gunicorn", "uvicorn", "httptools", "uvloop", "structlog", "hypothesis"}
    assert libraries & set(imported.split()) == set()
