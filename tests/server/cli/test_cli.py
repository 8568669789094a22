"""The command line: its commands, exit codes, messages and imports."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from raftkv_core import __version__, errors
from raftkv_ops import plugin as ops
from raftkv_server.cli import main
from raftkv_server.cli.errors import ExitCode, exit_code_of
from raftkv_server.cli.plugin import COMMANDS
from raftkv_server.node.runtime import NodeFailed
from raftkv_server.process.python_build import this_python
from tests.support.commands import run_here
from tests.support.own_imports import RECORD_OWN_IMPORTS

RUN = "import sys; from raftkv_server.cli import main; sys.exit(main())"
NEVER_IMPORTED = ("lmdb", "falcon", "gunicorn", "uvicorn", "grpc", "pysyncobj", "structlog")

PLUGIN = """
from raftkv_core.hookspecs import CommandPlugin, StoragePlugin, hookimpl

@hookimpl
def raftkv_register_storage(register):
    register(StoragePlugin(name="outside", load="outside_engine:Engine", capabilities=lambda settings: {"durable"}))

@hookimpl
def raftkv_register_commands(register):
    register(CommandPlugin("greet", "outside_cli:greet", "Greet somebody."))
    register(CommandPlugin("group", "outside_cli:group", "Several commands.", group="Keys"))
    register(CommandPlugin("gone", "outside_gone:command", "Cannot be imported."))
    register(CommandPlugin("foreign", "outside_cli:foreign", "Of another click."))
    register(CommandPlugin("fail", "outside_cli:fail", "Fails in many ways."))
"""

CLI = """
import typer
from raftkv_core.errors import *

def greet(name: str, loud: bool = False) -> None:
    "Greet somebody by name."
    print("HELLO" if loud else "hello", name)

group = typer.Typer()

@group.command()
def one() -> None:
    "The first."
    print("one")

@group.command()
def two() -> None:
    "The second."
    raise typer.Exit(7)

class Usage(Exception):
    exit_code = 2
    ctx = None

    def format_message(self) -> str:
        return "Invalid value."

class Exit(RuntimeError):
    exit_code = 9

class Context:
    def __init__(self, command, name, args, parent):
        self.command, self.name, self.args, self.parent = command, name, args, parent

    def __enter__(self):
        return self

    def __exit__(self, *error):
        pass

class Foreign:
    def make_context(self, info_name, args, parent=None, **extra):
        return Context(self, info_name, args, parent)

    def invoke(self, ctx):
        print(ctx.name, ctx.args, ctx.parent)
        if ctx.args:
            raise {"usage": Usage, "exit": Exit}[ctx.args[0]]()

foreign = Foreign()

def fail(how: str) -> None:
    raise {
        "config": ConfigError("no such\\nkey"),
        "directory": DataDirectoryError("locked"),
        "not_applied": Unavailable("no leader"),
        "unknown": OutcomeUnknown("lost"),
        "invalid": InvalidRequest("empty key"),
        "interrupt": KeyboardInterrupt(),
        "bug": RuntimeError("boom"),
        "file": FileNotFoundError(2, "No such file", "x.bin"),
    }[how]
"""


class Outside:
    """A folder that Python sees as an installed distribution, and `raftkv` run with it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.distribution("raftkv-outside", "outside = outside_plugin")
        self.module("outside_plugin", PLUGIN)
        self.module("outside_cli", CLI)

    def distribution(self, name: str, entry_point: str, group: str = "raftkv.v1") -> None:
        info = self.folder / f"{name.replace('-', '_')}-1.5.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.5\n")
        (info / "entry_points.txt").write_text(f"[{group}]\n{entry_point}\n")

    def module(self, name: str, text: str) -> None:
        (self.folder / f"{name}.py").write_text(text)

    def run(self, *args: str, **environ: str) -> subprocess.CompletedProcess[str]:
        """Run the command in this process."""
        environ = {"NO_COLOR": "1", "COLUMNS": "120", **environ}
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(self.folder)
            patch.chdir(self.folder)
            try:
                ended = run_here(*args, environ=environ)
            finally:
                for name in [name for name in sys.modules if name.startswith("outside_")]:
                    del sys.modules[name]
        return subprocess.CompletedProcess(args, ended.returncode, ended.stdout.decode(), ended.stderr.decode())

    def run_apart(self, *args: str, code: str = RUN, **environ: str) -> subprocess.CompletedProcess[str]:
        """Run the command in a fresh process."""
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "_RAFTKV"))}
        return subprocess.run(
            [sys.executable, "-c", code, *args],
            env={**clean, "PYTHONPATH": str(self.folder), "NO_COLOR": "1", "COLUMNS": "120", **environ},
            cwd=self.folder,
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.fixture
def outside(tmp_path: Path) -> Outside:
    return Outside(tmp_path)


def test_help_lists_every_command_without_importing_it(outside: Outside) -> None:
    """Help lists the commands of the core and the plugins, including one that cannot be imported."""
    result = outside.run("--help")
    assert result.returncode == 0
    for plugin in (*COMMANDS, *ops.COMMANDS):
        assert re.search(rf"\b{plugin.name}\b .*{re.escape(plugin.help[:20])}", result.stdout)
    assert "Commands of raftkv-outside" in result.stdout
    assert "Greet somebody." in result.stdout
    assert "Cannot be imported." in result.stdout
    assert "Exit codes: 0 done" in result.stdout
    assert [int(code) for code in re.findall(r"\d+", result.stdout.partition("Exit codes:")[2])] == [*ExitCode]
    assert outside.run().stdout == result.stdout


def test_help_groups_commands_by_purpose(outside: Outside) -> None:
    """Everyday commands come first, and a plugin's command can join a group."""
    text = outside.run("--help").stdout
    assert re.findall(r"(?m)^(\w.*):$", text)[1:] == [
        *("Start here", "Keys", "History and files", "Locks and leases", "Nodes", "Cluster", "Backup and repair"),
        *("Commands of raftkv-outside", "Rarely needed"),
    ]
    assert re.search(r"Start here:\n  up .*\n  put .*\n  get ", text)
    assert re.search(r"Keys:\n(  .*\n)+  group +Several commands.\n\n", text)
    listed = re.findall(r"(?m)^  ([a-z-]+)  ", text)
    assert len(listed) == len(set(listed))


@pytest.mark.parametrize("words", ["", "up", "put", "put key value", "token", "token add", "plugins new", "help"])
def test_help_command_matches_the_help_option(words: str) -> None:
    """`raftkv help COMMAND` prints the help, and does not run the command."""
    done = run_here("help", *words.split(), environ={})
    assert (done.returncode, done.stdout) == (0, run_here(*words.split(), "--help", environ={}).stdout)


@pytest.mark.parametrize(
    ("words", "said"),
    [("start", "Did you mean 'up'?"), ("help start", "Did you mean 'up'?"), ("help token x", "No such command 'x'")],
)
def test_unknown_command_is_refused_with_advice(words: str, said: str) -> None:
    """`start` leads to `up`, which needs no configuration."""
    done = run_here(*words.split(), environ={})
    assert done.returncode == 2
    assert said in done.stderr.decode()


@pytest.mark.parametrize("words", [(), ("import",), ("token",), ("token", "add"), ("init",), ("config", "new")])
def test_help_text_wraps_at_80_columns_without_truncation(words: tuple[str, ...]) -> None:
    """No line is longer, no summary is cut off, and no box takes the room of descriptions."""
    text = run_here(*words, "--help", environ={"COLUMNS": "80"}).stdout.decode()
    assert 70 < max(map(len, text.splitlines())) <= 80
    assert not re.search(r"(?m)│|\w\.\.\.$", text)


@pytest.mark.parametrize("args", [("--help",), ("plugins",), ("plugins", "--json"), ("version",), ("config", "show")])
@pytest.mark.long
def test_core_commands_do_not_import_plugin_dependencies(args: tuple[str, ...], outside: Outside) -> None:
    """Start-up time counts, and a library that is missing or broken must not matter here."""
    run = RUN.replace("sys.exit(main())", "main()")
    code = f"{RECORD_OWN_IMPORTS}{run}; print('OWN', *own_imports, 'IMPORTED', *sys.modules)"
    result = outside.run_apart(*args, code=code)
    own_imports = result.stdout.rpartition("OWN")[2].partition("IMPORTED")[0].split()
    assert "typer" in own_imports
    assert "pydantic" not in own_imports, "only typer may import it"
    imported = result.stdout.partition("IMPORTED")[2].split()
    assert "raftkv_server.cli" in imported
    assert [name for name in imported if name in NEVER_IMPORTED] == []
    assert "outside_cli" not in imported
    others = {"raftkv_server.cli.plugins", "raftkv_server.cli.config", "raftkv_server.cli.version"}
    assert len(others & set(imported)) == (0 if args == ("--help",) else 1)


def test_fixtures_do_not_import_the_command_line() -> None:
    """Each worker of a test run starts the fixtures, and importing typer would take a third of that time."""
    code = "import sys, raftkv_testing.supervisor; sys.exit('typer' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_plugins_command_lists_working_and_broken_plugins(outside: Outside) -> None:
    """Each plugin has a row, reasons follow the table, and the exit code is 0 because the command itself worked."""
    outside.distribution("raftkv-broken", "broken = outside_broken")
    outside.module("outside_broken", "import no_such_library")
    outside.distribution("raftkv-newer", "newer = whatever", group="raftkv.v2")
    outside.distribution("raftkv-rival", "rival = outside_plugin")
    result = outside.run("plugins")
    assert result.returncode == 0
    table, _, reasons = result.stdout.partition("\n\n")
    rows = {tuple(line.split()[:2]): line.split() for line in table.splitlines()}
    assert rows["storage", "memory"][2] == rows["command", "serve"][2] == "raftkv"
    assert table.index("distribution") < 40, "no long cell widens the column of names"
    assert rows["consensus", "solo"][-3:] == ["lease_reads", "linearizable_reads", "simulatable"]
    assert rows["plugin", "broken"][2:5] == ["raftkv-broken", "1.5", "broken"]
    assert rows["plugin", "newer"][4] == "outdated"
    assert "module 'no_such_library' is missing; `pip install raftkv-broken` installs it with the plugin" in reasons
    assert "registered by raftkv-outside 1.5 and raftkv-rival 1.5" in reasons


def test_plugins_command_prints_plugin_details_as_json(outside: Outside) -> None:
    """The JSON output has every field of every row."""
    rows = {(row["kind"], row["name"]): row for row in json.loads(outside.run("plugins", "--json").stdout)}
    assert rows["storage", "outside"] == {
        "kind": "storage",
        "name": "outside",
        "distribution": "raftkv-outside",
        "version": "1.5",
        "capabilities": ["durable"],
        "status": "ok",
        "reason": "",
        "summary": "",
    }
    assert rows["command", "greet"]["summary"] == "Greet somebody."


def test_plugins_command_respects_disabled_plugins(outside: Outside, tmp_path: Path) -> None:
    """`--config` and the environment disable plugins as they do for a node."""
    file = tmp_path / "raftkv.toml"
    file.write_text("[plugins]\ndisabled = ['outside']\n[storage]\nuse = 'nothing'\n")
    for result in (
        outside.run("plugins", "--json", "--config", str(file)),
        outside.run("plugins", "--json", RAFTKV_PLUGINS__DISABLED="raftkv-outside"),
    ):
        rows = {row["name"]: row["status"] for row in json.loads(result.stdout)}
        assert rows["outside"] == "disabled"


def test_plugin_command_runs_and_sets_its_exit_code(outside: Outside) -> None:
    """A plugin's function or group of commands runs, and sets its own exit code."""
    assert outside.run("greet", "you", "--loud").stdout == "HELLO you\n"
    assert outside.run("group", "one").stdout == "one\n"
    assert outside.run("group", "two").returncode == 7
    help_text = outside.run("greet", "--help").stdout
    assert "Usage: raftkv greet" in help_text
    assert "--install-completion" not in help_text


def test_plugin_command_works_with_its_own_copy_of_the_click_library(outside: Outside) -> None:
    """typer may bundle click while a plugin uses the installed one, and the two cannot share contexts."""
    assert outside.run("foreign").stdout == "raftkv foreign [] None\n"
    assert outside.run("foreign", "exit").returncode == 9
    result = outside.run("foreign", "usage")
    assert (result.returncode, result.stderr) == (2, "raftkv: Invalid value. Try 'raftkv --help'.\n")


def test_command_of_a_disabled_plugin_reports_that_it_is_disabled(outside: Outside) -> None:
    """The error says that the plugin is disabled, not that the command does not exist."""
    result = outside.run("greet", "you", RAFTKV_PLUGINS__DISABLED="greet")
    assert result.returncode == ExitCode.CONFIGURATION
    assert result.stderr.startswith("raftkv: command 'greet' of raftkv-outside cannot be used: by [plugins] disabled")


def test_unknown_command_suggests_the_closest_match(outside: Outside) -> None:
    """The error also names any plugin that failed to load, because the command may belong to it."""
    outside.distribution("raftkv-broken", "broken = outside_broken")
    result = outside.run("plugns")
    assert result.returncode == ExitCode.CONFIGURATION
    assert "No such command 'plugns'. Did you mean 'plugins'?" in result.stderr
    assert "Not usable: raftkv-broken: module 'outside_broken' is missing" in result.stderr
    assert len(result.stderr.splitlines()) == 1


def test_command_import_error_reports_the_missing_dependency(outside: Outside) -> None:
    """The error names the distribution and the remedy."""
    result = outside.run("gone")
    assert result.returncode == ExitCode.CONFIGURATION
    assert result.stderr == (
        "raftkv: command 'gone' (raftkv-outside) cannot be loaded: module 'outside_gone' is missing; "
        "`pip install raftkv-outside` installs it with the plugin\n"
    )


ENDINGS: Mapping[str, tuple[int, str]] = {
    "config": (2, "raftkv: no such key\n"),
    "directory": (3, "raftkv: locked\n"),
    "not_applied": (4, "raftkv: no leader\n"),
    "unknown": (5, "raftkv: lost\n"),
    "invalid": (2, "raftkv: empty key\n"),
    "interrupt": (130, ""),
    "bug": (1, "raftkv: unexpected RuntimeError: boom; run `raftkv --debug …` for a traceback\n"),
    "file": (1, "raftkv: x.bin: No such file\n"),
}


@pytest.mark.parametrize("how", ENDINGS)
def test_error_prints_one_line_and_sets_the_exit_code(how: str, outside: Outside) -> None:
    """Scripts get an exit code, people get one line, and no traceback appears."""
    code, text = ENDINGS[how]
    result = outside.run("fail", how)
    assert (result.returncode, result.stderr) == (code, text)
    assert result.stdout == ""


def test_a_traceback_is_shown_on_request(outside: Outside) -> None:
    """An option or an environment variable turns tracebacks on."""
    for result in (outside.run("--debug", "fail", "bug"), outside.run("fail", "bug", RAFTKV_DEBUG="1")):
        assert "Traceback (most recent call last)" in result.stderr
        assert result.stderr.endswith("for a traceback\n")
        assert result.returncode == ExitCode.ERROR


@pytest.mark.parametrize("name", [name for name in errors.__all__ if name != "RequestOutcome"])
def test_every_error_class_maps_to_an_exit_code(name: str) -> None:
    """The codes that `cli/errors.py` documents cover the whole tree."""
    kind = getattr(errors, name)
    code = exit_code_of(kind("text"))
    assert code in list(ExitCode)
    assert issubclass(kind, errors.NotApplied) == (code == ExitCode.NOT_APPLIED)


def test_fatal_node_errors_have_distinct_exit_codes() -> None:
    """A fault that would repeat at each start has a different exit code than a failed disk."""
    assert exit_code_of(NodeFailed("entry 7 is damaged", errors.MachineFault("…"))) == ExitCode.NODE_STOPPED
    assert exit_code_of(NodeFailed("the disk has stalled")) == ExitCode.ERROR


def test_usage_error_is_printed_as_one_line(outside: Outside) -> None:
    """The line names the command and the mistake, and points to the help."""
    result = outside.run("plugins", "--jsn")
    assert result.returncode == ExitCode.CONFIGURATION
    assert len(result.stderr.splitlines()) == 1
    assert re.match(r"raftkv plugins: No such option: --jsn.*--json.*[.?] Try 'raftkv plugins --help'", result.stderr)


def test_value_that_looks_like_an_option_gets_a_hint(outside: Outside) -> None:
    """The error explains how to pass such a value."""
    result = outside.run("backup", "-5")
    assert "No such option: -5. If it is a value, put it last, after --. Try" in result.stderr
    assert "Missing option '--config'" in outside.run("backup", "--", "-5").stderr


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
@pytest.mark.long
def test_shells_complete_commands_and_options(shell: str, outside: Outside) -> None:
    """Completion offers the commands of the core and the plugins, and a command's options."""

    def complete(line: str) -> str:
        words = line.split(" ")
        environ = {"COMP_WORDS": line, "COMP_CWORD": str(len(words) - 1), "_TYPER_COMPLETE_ARGS": line}
        fish = {"_TYPER_COMPLETE_FISH_ACTION": "get-args"} if shell == "fish" else {}
        return outside.run_apart(_RAFTKV_COMPLETE=f"complete_{shell}", **environ, **fish).stdout

    assert "greet" in complete("raftkv gr")
    if shell == "bash":  # the rest is the same for all
        assert "plugins" in complete("raftkv pl")
        assert "--json" in complete("raftkv plugins --j")
        assert "show" in complete("raftkv config sh")
    script = outside.run_apart("--show-completion", shell, _TYPER_COMPLETE_TEST_DISABLE_SHELL_DETECTION="1")
    assert "_RAFTKV_COMPLETE" in script.stdout


def test_version_is_printed(outside: Outside) -> None:
    """Both a command and an option print the version."""
    assert outside.run("--version").stdout == f"raftkv {__version__}\n"
    assert outside.run("version").stdout.startswith(f"raftkv {__version__} (plugin API v1, {this_python()}")
    outside.distribution("raftkv", "none = none")
    origin = {"url": "https://git.example/raftkv", "vcs_info": {"vcs": "git", "commit_id": "0123456789abcdef"}}
    (outside.folder / "raftkv-1.5.dist-info" / "direct_url.json").write_text(json.dumps(origin))
    assert outside.run("version").stdout.endswith(", commit 0123456789ab)\n")
    told = json.loads(outside.run("version", "--json").stdout)
    assert (told["version"], told["commit"]) == (__version__, "0123456789ab")
    assert told["python"]["version"] == platform.python_version()


def test_config_new_writes_a_valid_file_with_a_new_cluster_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`config new` writes a file that `config check` accepts, overwrites only on request, and makes a new
    cluster id."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)
    file = tmp_path / "raftkv.toml"
    assert main(["config", "new", "--node-id", "node5", "--storage", "memory"]) == 0
    assert main(["config", "check", "raftkv.toml"]) == 0
    assert "raftkv.toml: ok (storage memory, consensus solo, transport" in capsys.readouterr().out
    first = file.read_text()
    assert re.search(r'^id = "[0-9a-f]{32}"$', first, re.MULTILINE)
    assert main(["config", "new"]) == ExitCode.CONFIGURATION
    assert "raftkv.toml exists; pass --force to overwrite it" in capsys.readouterr().err
    assert file.read_text() == first
    assert main(["config", "new", "--force", "--storage", "memory"]) == 0
    assert file.read_text() != first
    assert main(["config", "new", "-", "--storage", "lmbd"]) == ExitCode.CONFIGURATION
    assert main(["config", "new", "-", "--storage", "memory"]) == 0
    assert 'use = "memory"' in capsys.readouterr().out


@pytest.mark.parametrize(
    ("engine", "said"),
    [
        (None, "storage 'outside' (raftkv-outside) cannot be loaded: module 'outside_engine' is missing"),
        ("import no_such_library", "module 'no_such_library' is missing; `pip install raftkv-outside` installs"),
        (
            "from raftkv_core.interfaces.storage import Storage\nclass Engine(Storage):\n    read = write = None",
            "Engine lacks __init__, begin_restore, close, ",
        ),
    ],
)
def test_config_check_finds_unloadable_engines(outside: Outside, engine: str | None, said: str) -> None:
    """An engine that cannot be loaded, or lacks a method, is an error of `config check`, in one line."""
    if engine is not None:
        outside.module("outside_engine", engine)
    (outside.folder / "raftkv.toml").write_text("[storage]\nuse = 'outside'\n[transport]\nuse = []\n")
    result = outside.run("config", "check", "raftkv.toml")
    assert (result.returncode, result.stdout) == (ExitCode.CONFIGURATION, "")
    assert said in result.stderr
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.long
def test_unloadable_engine_creates_no_data_directory(outside: Outside) -> None:
    """So a user who then chooses another engine gets no error about the directory's owner."""
    config = "[node]\nbootstrap = true\n[storage]\nuse = 'outside'\n[transport]\nuse = []\n"
    (outside.folder / "raftkv.toml").write_text(config)
    assert outside.run("serve", "raftkv.toml", PYTHONPATH=str(outside.folder)).returncode == ExitCode.CONFIGURATION
    assert not (outside.folder / "data" / "identity.json").exists()


def test_config_new_creates_a_cluster_secret_for_a_replicated_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """For a replicated engine, `config new` creates the secret next to the file, once, and says who needs it."""
    monkeypatch.chdir(tmp_path)
    assert main(["config", "new", "--consensus", "pysyncobj", "--storage", "memory"]) == 0
    assert "wrote cluster.secret; copy it to every node of the cluster" in capsys.readouterr().out
    secret = (tmp_path / "cluster.secret").read_text()
    assert 'secret_file = "cluster.secret"' in (tmp_path / "raftkv.toml").read_text()
    assert main(["config", "new", "--consensus", "pysyncobj", "--storage", "memory", "--force"]) == 0
    assert (tmp_path / "cluster.secret").read_text() == secret


def test_config_new_writes_no_invalid_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`config new` refuses an invalid node id by the same rule as a node, and leaves no file."""
    monkeypatch.chdir(tmp_path)
    for path in ("raftkv.toml", "-"):
        assert main(["config", "new", "--node-id", "a b", "--storage", "memory", path]) == ExitCode.CONFIGURATION
        assert "node.id = 'a b': expected text that matches" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_config_secret_command_does_not_overwrite_an_existing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`config secret` writes 64 random digits that only their owner can read, and never overwrites them."""
    monkeypatch.chdir(tmp_path)
    assert main(["config", "secret"]) == 0
    file = tmp_path / "cluster.secret"
    secret = file.read_text()
    assert re.fullmatch(r"[0-9a-f]{64}\n", secret)
    assert file.stat().st_mode & 0o777 == 0o600
    assert capsys.readouterr().out.startswith("wrote cluster.secret;")
    assert main(["config", "secret", "cluster.secret"]) == 0
    assert capsys.readouterr().out == "cluster.secret exists and was not changed\n"
    assert file.read_text() == secret
    assert main(["config", "secret", "new/folder/cluster.secret"]) == 0
    assert (tmp_path / "new/folder/cluster.secret").read_text() != secret
    assert main(["config", "secret", "cluster.secret/within"]) == ExitCode.ERROR
    assert "cluster.secret" in capsys.readouterr().err


def test_config_show_prints_each_setting_with_its_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The resolved configuration is shown as TOML or JSON."""
    file = tmp_path / "raftkv.toml"
    file.write_text("[storage]\nuse = 'memory'\n[transport]\nuse = []\n[log]\nsync = false\n")
    monkeypatch.setenv("RAFTKV_NODE__ID", "node3")
    assert main(["config", "show", str(file), "--origin"]) == 0
    shown = capsys.readouterr()
    assert f"sync = false  # {file}:6" in shown.out
    assert 'id = "node3"  # environment RAFTKV_NODE__ID' in shown.out
    assert "warning: log.sync = false" in shown.err
    assert main(["config", "show", str(file), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["log"]["sync"] is False
    assert main(["config", "show", str(file), "--json", "--origin"]) == 0
    assert json.loads(capsys.readouterr().out)["origins"]["log.sync"] == f"{file}:6"


def test_node_ignores_client_environment_variables(tmp_path: Path) -> None:
    """A node ignores the commands' environment variables, instead of refusing them as unknown options."""
    (tmp_path / "raftkv.toml").write_text("[storage]\nuse = 'memory'\n[transport]\nuse = []\n")
    names = ("URL", "MANAGEMENT_URL", "TOKEN_FILE", "CA_FILE", "CERT_FILE", "LOCK_TOKEN", "KEY", "TYPE", "REVISION")
    environ = {f"RAFTKV_{name}": "x" for name in names}
    assert run_here("config", "check", str(tmp_path / "raftkv.toml"), environ=environ).returncode == 0


def test_invalid_configuration_exits_with_code_2(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """One line gives the file, the line number and the remedy."""
    file = tmp_path / "raftkv.toml"
    file.write_text("[log]\nsynk = false\n")
    assert main(["config", "check", str(file)]) == ExitCode.CONFIGURATION
    assert capsys.readouterr().err.startswith(f"raftkv: {file}:2: unknown key log.synk; expected one of: sync")


@pytest.mark.long
def test_garbage_collection_stays_enabled_for_long_running_commands() -> None:
    """The settings that make a command start sooner still let Python free cycles."""
    program = """
import weakref
from raftkv_server.cli import main

class Cycle:
    def __init__(self):
        self.itself = self

main()
first = weakref.ref(Cycle())
for _ in range(500_000):
    Cycle()
assert first() is None
"""
    subprocess.run([sys.executable, "-c", program, "--version"], check=True)


@pytest.mark.long
def test_file_left_open_by_a_plugin_command_is_flushed_at_exit(outside: Outside) -> None:
    """Python closes the files of the command's module at its exit, as in any other program."""
    outside.module("outside_cli", "LOG = open('log', 'w')\ndef greet():\n    LOG.write('hello')\n")
    assert outside.run_apart("greet").returncode == 0
    assert (outside.folder / "log").read_text() == "hello"
