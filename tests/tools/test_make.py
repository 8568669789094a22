"""`make up` on real machines: too old, incomplete or interrupted."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent
SH = shutil.which("sh") or "sh"


def executable(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!{SH}\n{script}\n")
    path.chmod(0o755)


def set_up(tmp_path: Path, python: str) -> subprocess.CompletedProcess[str]:
    """Run tools/venv.sh with the given script as the only Python."""
    executable(tmp_path / "bin/python3", python)
    for tool in ("cat", "rm"):
        (tmp_path / "bin" / tool).symlink_to(shutil.which(tool) or tool)
    command = [SH, str(ROOT / "tools/venv.sh"), str(tmp_path / "venv"), "-r", "requirements.txt"]
    environ = {"PATH": str(tmp_path / "bin")}
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False, cwd=ROOT)


def test_outdated_python_is_reported_in_the_error(tmp_path: Path) -> None:
    """The message says what is needed, what was found and what to do."""
    done = set_up(tmp_path, "echo 3.9; exit 1")
    assert done.returncode != 0
    assert f"RaftKV needs Python 3.10 or newer; found: {tmp_path}/bin/python3 (3.9).\n" in done.stderr
    assert "make PYTHON=" in done.stderr


def test_missing_venv_module_is_reported_in_the_error(tmp_path: Path) -> None:
    """Debian ships Python without ensurepip; the message names the package."""
    done = set_up(tmp_path, 'case "$2" in *ensurepip*) exit 1;; *) echo 3.11;; esac')
    assert done.returncode != 0
    assert f"'{tmp_path}/bin/python3 -m venv' does not work" in done.stderr
    assert "apt install python3-venv" in done.stderr


PYTHON = """case "$*" in
    *"sys.version_info"*) echo {version} ;;
    *python_build.py) exit {slow} ;;
    "-m venv"*) echo "made by $0" >&2; exit 9 ;;
esac"""
"""A fake Python that identifies itself when it is chosen."""


@pytest.mark.parametrize(
    ("named", "slow", "taken"),
    [("", {"new"}, "old/python3.11"), ("", {"new", "old"}, "new/python3.13"), ("new/python3.11", {"new"}, None)],
    ids=["the newest that is optimised", "only else the newest", "what PYTHON names"],
)
def test_optimized_python_is_preferred(tmp_path: Path, named: str, slow: set[str], taken: str | None) -> None:
    """This holds even if another of its version comes first on PATH, or a folder's name has spaces."""
    for place in ("new/python3.13", "new/python3.11", "old/python3.11", "old/python3.10"):
        folder, _, name = place.partition("/")
        python = PYTHON.format(version=name.removeprefix("python"), slow=int(folder in slow))
        executable(tmp_path / "all the" / place, python)
    folders = [tmp_path / "all the" / name for name in ("new", "old")]
    (folders[0] / "rm").symlink_to(shutil.which("rm") or "rm")
    environ = {"PATH": os.pathsep.join(map(str, folders)), "PYTHON": named and str(tmp_path / "all the" / named)}
    command = [SH, str(ROOT / "tools/venv.sh"), str(tmp_path / "venv"), "-r", "requirements.txt"]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False, cwd=ROOT)
    assert (done.returncode, done.stderr) == (9, f"made by {tmp_path / 'all the' / (taken or named)}\n")


PIP = """case "$*" in
    *--version | *"sys.version_info"*) echo {version} ;;
    *) echo "python $@"; exit {status} ;;
esac"""
"""A fake Python in a virtual environment, which prints the arguments of each installation."""


@pytest.mark.parametrize("status", [0, 3])
def test_installation_is_announced_and_a_failure_has_a_remedy(tmp_path: Path, status: int) -> None:
    """One line comes before pip's own output. Nothing is compiled after a failure."""
    executable(tmp_path / "venv/bin/python", PIP.format(version="3.11", status=status))
    done = set_up(tmp_path, "exit 1")
    assert done.stdout.startswith(f"==> Setting up {tmp_path / 'venv'} with Python 3.11\npython -m pip install ")
    assert bool(done.returncode) == bool(status)
    assert ("-m compileall" in done.stdout) == (status == 0)
    assert ("Then run make again" in done.stderr) == (status != 0)


def test_untested_python_version_installs_without_constraints(tmp_path: Path) -> None:
    """The pins of an older Python may have no wheels for it."""
    executable(tmp_path / "venv/bin/python", PIP.format(version="3.99", status=0))
    done = set_up(tmp_path, "exit 1")
    assert done.returncode == 0
    assert "untested on Python 3.99" in done.stderr
    assert "-m pip install" in done.stdout
    assert "--constraint" not in done.stdout


def test_moved_clone_rebuilds_its_environments(tmp_path: Path) -> None:
    """Their scripts name the old path, although the stamps are current."""
    for name in ("Makefile", "requirements.txt", "pyproject.toml", "raftkv_client", "tools"):
        (tmp_path / name).symlink_to(ROOT / name)
    executable(tmp_path / "python", PYTHON.format(version="3.11", slow=0))
    executable(tmp_path / ".venv/bin/python", "exit 0")
    (tmp_path / ".venv/.installed").touch()
    (tmp_path / ".venv/.location").write_text("/old/path\n")
    (tmp_path / ".tox").mkdir()
    command = ["make", "up", "PYTHON=./python"]
    environ = {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert "moved from /old/path" in done.stdout
    assert "made by ./python" in done.stderr
    assert not (tmp_path / ".tox").exists()


def start_make_up(tmp_path: Path, raftkv: str, arguments: str) -> subprocess.Popen[str]:
    """Start `make up` with a complete .venv whose raftkv is the given script, and whose Python prints its orders."""
    venv = tmp_path / "venv"
    executable(venv / "bin/python", 'echo "python $@"')
    executable(venv / "bin/raftkv", raftkv)
    (venv / ".installed").touch()
    (venv / ".location").write_text(str(ROOT))
    return subprocess.Popen(
        ["make", "up", f"VENV={venv}", f"ARGS={arguments}"],
        cwd=ROOT,
        env={key: value for key, value in os.environ.items() if not key.startswith("MAKE")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def test_make_up_passes_its_arguments(tmp_path: Path) -> None:
    """ARGS reach `raftkv up` unchanged. Nothing is reinstalled, and no unused Go program is built."""
    make = start_make_up(tmp_path, 'echo "$@"', "--nodes 1 --storage memory")
    output, errors = make.communicate(timeout=120)
    assert (make.returncode, output, errors) == (0, "up --nodes 1 --storage memory\n", "")


CHECK = ["run -e py315-quick --", "run -m check --notest", "run-parallel --parallel 2 --parallel-live -m check"]


@pytest.mark.parametrize(("status", "commands"), [(0, CHECK), (1, CHECK[:1])])
def test_make_check_runs_the_quick_suite_before_the_remaining_tests(
    tmp_path: Path, status: int, commands: list[str]
) -> None:
    """`make check` stops if the quick suite fails, and ARGS cannot replace that suite."""
    venv = tmp_path / "venv"
    executable(venv / "bin/python", f'echo "python $@"; exit {status}')
    (venv / ".tox-installed").touch()
    (venv / ".location").write_text(str(ROOT))
    done = subprocess.run(
        ["make", "--silent", "check", "ARGS=lint", f"VENV={venv}"],
        cwd=ROOT,
        env={key: value for key, value in os.environ.items() if not key.startswith("MAKE")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert bool(done.returncode) == bool(status)
    assert done.stdout.splitlines() == [f"python -m tox {each}" for each in commands]


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_make_up_forwards_signals_and_waits(tmp_path: Path, name: str) -> None:
    """Ctrl-C (to the whole group) and SIGTERM (to make) reach the store, which ends in its own time."""
    stopped = tmp_path / "stopped"
    script = f"""
        trap 'sleep 0.3; touch {stopped}; exit 0' {name.removeprefix("SIG")}
        echo ready
        while true; do sleep 0.05; done
    """
    make = start_make_up(tmp_path, script, "")
    assert make.stdout is not None
    assert make.stdout.readline() == "ready\n"
    if name == "SIGINT":
        os.killpg(make.pid, signal.SIGINT)
    else:
        make.terminate()
    _output, errors = make.communicate(timeout=120)
    assert stopped.exists()
    assert "Error" not in errors
