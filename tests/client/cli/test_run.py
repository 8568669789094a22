"""`raftkv run`: the environment that its command gets."""

from __future__ import annotations

import os
import signal
from unittest.mock import Mock

import pytest

from raftkv_client.cli.keyspace import run as run_command
from raftkv_server.cli.errors import ExitCode
from tests.support.commands import raftkv, run_here

PLUGIN = """
from raftkv_core import CommandPlugin, hookimpl

def run():
    print("the plugin's run")

@hookimpl
def raftkv_register_commands(register):
    register(CommandPlugin(name="run", load=f"{__name__}:run", help="Run it."))
"""


@pytest.fixture
def execute(monkeypatch):
    """Keep the command from replacing the test's process."""
    monkeypatch.setattr(run_command, "_execute", mock := Mock())
    return mock


def test_later_prefixes_override_earlier_ones_but_not_existing_env_vars(run, db, execute, monkeypatch):
    """Names become upper case, folder markers are skipped, and only typed strings lose their quotes."""
    monkeypatch.setenv("APP_SET", "")
    db.put_many({"a/app/pool-size": "1", "a/app/set": "1", "a/app/quoted": '"x"', "a/app/": "", "a/": ""})
    for key, value in {"app_pool.size": 2, "app/text": 'é "x"', "app/list": ["x"]}.items():
        db.put(f"b/{key}", json=value)
    assert run("run", "--env", "a/", "--env", "b/", "--", "true").returncode == 0
    found = {name: value for name, value in execute.call_args.args[1].items() if name.startswith("APP_")}
    assert found == {
        "APP_POOL_SIZE": "2",
        "APP_SET": "",
        "APP_QUOTED": '"x"',
        "APP_TEXT": 'é "x"',
        "APP_LIST": '["x"]',
    }


def test_keep_case_keeps_the_letters_of_names(run, db, execute):
    """Names that differ only in case are separate variables, and punctuation still becomes an underscore."""
    db.put_many({"a/APP_region": "1", "a/APP_REGION": "2", "a/APP/pool-size": "3"})
    assert run("run", "--keep-case", "--env", "a/", "--", "true").returncode == 0
    found = {name: value for name, value in execute.call_args.args[1].items() if name.startswith("APP_")}
    assert found == {"APP_region": "1", "APP_REGION": "2", "APP_pool_size": "3"}


@pytest.mark.parametrize(
    ("options", "refused"),
    [
        ("", "LD_SDK_KEY"),
        ("--allow LD_SDK_KEY", "LD_SDK_KEY_2"),
        ("--allow LD_SDK_KEY --allow LD_SDK_KEY_2", ""),
        ("--keep-case --allow LD_SDK_KEY", "ld_sdk_key"),
        ("--keep-case --allow ld_sdk_key --allow ld_sdk_key_2", ""),
    ],
)
def test_allow_permits_exactly_the_given_names(run, db, execute, options, refused):
    """A name is refused in any case of letters, and the error has the option that permits it."""
    db.put_many({"a/ld_sdk_key": "1", "a/ld_sdk_key_2": "2"})
    result = run("run", *options.split(), "--env", "a/", "--", "true")
    if refused:
        assert f"`--allow {refused}`" in result.stderr.decode()
        assert not execute.called
    else:
        assert execute.call_args.args[1][options.split()[-1]] == "2"


def test_json_null_becomes_an_empty_variable(run, db, execute):
    """The text `null` stays, whether it is stored as a JSON string or without a type."""
    document = b"app_empty:\napp_text: 'null'\n"
    assert run("import", "--typed", "--format", "yaml", "--prefix", "a/", stdin=document).returncode == 0
    db.put("a/app_plain", "null")
    run("run", "--env", "a/", "--", "true")
    found = {name: value for name, value in execute.call_args.args[1].items() if name.startswith("APP_")}
    assert found == {"APP_EMPTY": "", "APP_TEXT": "null", "APP_PLAIN": "null"}
    assert db.get("a/app_empty").value == b"null"


def test_all_prefixes_are_read_at_one_revision(run, db, execute, monkeypatch):
    """A transaction between two reads is not half visible."""
    db.put_many({"a/first": "old", "b/second": "old"})

    def write_meanwhile(entry):
        db.put_many({"a/first": "new", "b/second": "new"})
        return entry.text

    monkeypatch.setattr(run_command, "_to_text", write_meanwhile)
    run("run", "--env", "a/", "--env", "b/", "--", "true")
    assert [execute.call_args.args[1][name] for name in ("FIRST", "SECOND")] == ["old", "old"]


@pytest.mark.parametrize(
    ("prefix", "keys", "message"),
    [
        ("b/", {"a/x": "secret"}, "no keys below 'b/'"),
        ("a", {"a/x": "secret"}, "must end with a separator"),
        ("", {"a/x": "secret"}, "--env is empty"),
        ("a/", {"a/x-y": "secret", "a/X/y": ""}, "both 'a/X/y' and 'a/x-y' would set X_Y"),
        ("a/", {"a/x": "secret\0"}, "'a/x' has a NUL byte"),
        *(
            ("a/", {f"a/{name}": "secret"}, "selects code to run")
            for name in ("ld/preload", "DYLD_X", "path", "bash-env", "PYTHONPATH", "node.options")
        ),
    ],
)
def test_keys_unusable_as_environment_variables_are_rejected(run, db, execute, prefix, keys, message):
    """The command does not run, and the error shows no value."""
    for key, value in keys.items():
        db.put(key, json=value)
    result = run("run", "--env", prefix, "--", "true")
    assert (result.returncode, execute.called, b"secret" in result.stderr) == (ExitCode.CONFIGURATION, False, False)
    assert message in result.stderr.decode()


@pytest.mark.long
def test_run_execs_the_command_instead_of_spawning_a_child_process(db, served):
    """The command is the caller's direct child, with default signal handling and unexpanded values."""
    db.put("a/text", "$(false) `x`\n*")
    words = ("run", "--url", f"127.0.0.1:{served.port}", "--env", "a/", "--")
    result = raftkv(*words, "sh", "-c", 'printf %s "$PPID $TEXT"; kill -PIPE $$')
    assert (result.stdout, result.returncode) == (f"{os.getpid()} $(false) `x`\n*", -signal.SIGPIPE)
    assert "no-such-command cannot be run" in raftkv(*words, "no-such-command").stderr
    db.put("a/large", "x" * 200_000)
    assert "environment is too large" in raftkv(*words, "true").stderr


def test_plugin_can_override_the_run_command(tmp_path):
    """A plugin that registers `run` is not reported as a conflict."""
    (tmp_path / "own_run.py").write_text(PLUGIN)
    result = run_here("run", environ={"RAFTKV_PLUGINS__FILES": str(tmp_path / "own_run.py")})
    assert (result.stdout, result.stderr) == (b"the plugin's run\n", b"")
