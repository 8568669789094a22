"""The Dockerfile, instruction by instruction, on this machine: its folders are below a temporary one."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_ports
from tests.support.containers import ROOT, Image, instructions, stages
from tools.packaging.distributions import product
from tools.testing.interpreters import SUPPORTED, dotted

pytestmark = [pytest.mark.install, pytest.mark.timeout(600)]

BUILD, FINAL = stages()
IMAGE = Image()
LIBRARY = "usr/local/lib/python3"


def ignored(path: Path) -> bool:
    """Whether .dockerignore keeps a file out: the last line that matches it, or a folder that it is in, decides."""
    out = False
    places = [str(place) for place in (path, *path.parents)]
    for line in (ROOT / ".dockerignore").read_text("utf-8").splitlines():
        if not line or line.startswith("#"):
            continue
        pattern = re.escape(line.removeprefix("!")).replace(r"\*\*/", "(.*/)?").replace(r"\*", "[^/]*")
        if any(re.fullmatch(pattern, place) for place in places):
            out = not line.startswith("!")
    return out


def context() -> list[Path]:
    """What `COPY . .` copies: everything that lies in the tree, under version control or not."""
    found = []
    for folder, folders, files in os.walk(ROOT):
        folders[:] = [name for name in folders if name not in {".git", ".tox", ".venv"}]
        found += [(Path(folder) / name).relative_to(ROOT) for name in files]
    return [path for path in found if not ignored(path)]


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The root folder of what the Dockerfile builds, by its own RUN and COPY."""
    root = tmp_path_factory.mktemp("image")
    source = root / "src"
    assert [each.text for each in BUILD if each.name in {"WORKDIR", "COPY"}] == ["/src", ". ."]
    for path in context():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, source / path)
    shell(next(each.text for each in BUILD if each.name == "RUN"), root, source)
    assert [each.text for each in FINAL if each.name == "COPY"] == ["--from=build /opt/raftkv /opt/raftkv"]
    shutil.rmtree(source)  # the build stage's: nothing of it is in the image
    (root / LIBRARY / "test").mkdir(parents=True)
    (root / LIBRARY / "json.py").touch()
    (root / LIBRARY / "test/badsyntax.py").write_text("(")
    shell(IMAGE.run, root, root)
    return root


def shell(text: str, root: Path, folder: Path) -> None:
    """Run it as RUN would. Users are not made: what would make them is noted in `root/asked`."""
    stubs = root / "stubs"
    stubs.mkdir(exist_ok=True)
    for name in ("useradd", "chown"):
        (stubs / name).write_text(f'#!/bin/sh\necho "{name} $*" >> {root}/asked\n')
        (stubs / name).chmod(0o755)
    moved = re.sub(r"(?<=\s)/(opt|data|secret|usr)\b", rf"{root}/\1", re.sub(r"--mount=\S+\s+", "", text))
    (stubs / "python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    (stubs / "python").chmod(0o755)
    environ = {**os.environ, "PATH": f"{stubs}{os.pathsep}{os.environ['PATH']}", "PYTHON": sys.executable}
    (root / "opt").mkdir(exist_ok=True)
    done = subprocess.run(["sh", "-ec", moved], cwd=folder, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{moved}\n{done.stdout}{done.stderr}"


def test_build_and_final_stages_use_the_same_supported_python_image() -> None:
    """What is built in the one runs in the other, at versions that are pinned. It is that of the official images,
    which is built to be fast."""
    first, second = ([each.text.split()[0] for each in stage if each.name == "FROM"] for stage in (BUILD, FINAL))
    assert first == second == ["python:${PYTHON_VERSION}-slim"]
    [version] = [each.text for each in instructions() if each.name == "ARG"]
    assert version.removeprefix("PYTHON_VERSION=") in map(dotted, SUPPORTED)


def test_every_dockerfile_instruction_is_tested() -> None:
    """Each that the Dockerfile has is looked at by a test; a new one is to get its own."""
    seen = {
        "ARG",
        "FROM",
        "WORKDIR",
        "COPY",
        "RUN",
        "ENV",
        "USER",
        "VOLUME",
        "EXPOSE",
        "HEALTHCHECK",
        "ENTRYPOINT",
        "CMD",
    }
    assert {each.name for each in instructions()} == seen


def test_build_context_contains_only_the_packages() -> None:
    """No tests, no data, no repository, no local environment, but every module."""
    files = set(context())
    for package in product(ROOT).packages.values():
        assert {path.relative_to(ROOT) for path in package.glob("*.py")} <= files
    around = {
        "LICENSE",
        "README.md",
        "constraints",
        "docs",
        "plugins",
        "pyproject.toml",
        "raftkv_client",
        "raftkv_core",
        "raftkv_ops",
        "raftkv_server",
        "raftkv_testing",
        "setup.py",
        "tools",
    }
    assert {path.parts[0] for path in files} == around
    names = "__init__.py go/__init__.py go/licenses.py go/programs.py packaging/client_module.py"
    needed = {Path("tools", name) for name in (*names.split(), "sidecar.py", "venv.sh")}
    assert {path for path in files if path.parts[0] == "tools"} == needed
    assert not [path for path in files if "bin" in path.parts]  # it is built there
    examples = {path for path in files if path.parts[0] == "docs"}  # `raftkv plugins new` writes them, with tests
    assert {path.parts[1] for path in examples} == {"examples"}
    assert not [path for path in files - examples if "tests" in path.parts]
    assert not [path for path in files if "__pycache__" in path.parts]


def test_image_works_without_the_source_tree(image: Path) -> None:
    """Everything that is shipped is installed as it would be from wheels: the sources are gone, and it works."""
    python = image / "opt/raftkv/bin/python"
    listed = subprocess.run(
        [python, "-m", "pip", "list", "--format", "json"], capture_output=True, text=True, check=True, cwd=image
    )
    packages = {each["name"]: each for each in json.loads(listed.stdout)}
    ours = product(ROOT)
    assert packages[ours.name]["version"] == ours.version
    assert {"pyjwt", "jsonschema_rs", "obstore", "opentelemetry_sdk"} <= {
        name.lower().replace("-", "_") for name in packages
    }
    assert "editable_project_location" not in packages[ours.name]


def test_the_sidecar_is_in_the_image(image: Path) -> None:
    """Built there, whatever there was outside, and it runs."""
    (program,) = image.glob("opt/raftkv/lib/*/site-packages/raftkv_consensus_sidecar_grpc/bin/raftkv-sidecar")
    ended = subprocess.run([program, "run"], input="{}\n", capture_output=True, text=True, check=False)
    assert ended.returncode == 64, ended.stderr  # it refuses a configuration without anything in it


def test_standard_library_is_precompiled_to_bytecode(image: Path) -> None:
    """With a read-only root, each process and each health check would compile them again."""
    assert list((image / LIBRARY / "__pycache__").glob("json.*.pyc"))


def test_source_change_reuses_cached_layers() -> None:
    """Downloads and the sidecar's program are cached, and the last stage copies the product after its other steps."""
    assert "--mount=type=cache,target=/root/.cache " in next(each.text for each in BUILD if each.name == "RUN")
    assert [each.name for each in FINAL if each.name in {"RUN", "COPY"}] == ["RUN", "COPY"]


def test_non_root_user_owns_the_data_and_secret_directories(image: Path) -> None:
    """The node is not root; volumes that are mounted at its folders get their owner."""
    asked = [line.split() for line in (image / "asked").read_text().splitlines()]
    assert [words[0] for words in asked] == ["useradd", "chown"]
    assert asked[0][-1] == "raftkv"
    assert int(IMAGE.user) == int(asked[0][asked[0].index("--uid") + 1]) > 0  # Kubernetes cannot check a name
    assert asked[1][1:] == ["raftkv:", f"{image}/data", f"{image}/secret"]
    assert (image / "data").is_dir()
    assert (image / "secret").is_dir()


@pytest.mark.parametrize(("speaks_tls", "status"), [(False, 200), (False, 503), (True, 200), (True, 503)])
def test_health_check_works_over_tls(speaks_tls: bool, status: int) -> None:
    """A node with a certificate is as healthy as one without, whatever proxy is set."""

    class Ready(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Ready) as server:
        if speaks_tls:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            context.load_cert_chain(ROOT / "plugins/transport_http_falcon/tests/certificate.pem")
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        check = [part.replace(":8080/", f":{server.server_port}/") for part in IMAGE.healthcheck]
        proxies = dict.fromkeys(("http_proxy", "https_proxy"), "unusable://127.0.0.1")
        done = subprocess.run([sys.executable, *check[1:]], env=proxies, capture_output=True, check=False)
        server.shutdown()
    assert (done.returncode == 0) == (status == 200), done.stderr


def test_image_defaults_start_a_healthy_node(image: Path, tmp_path: Path) -> None:
    """ENV, ENTRYPOINT and CMD with nothing but BOOTSTRAP make a node, and HEALTHCHECK tells that it serves; its ports
    are those that are exposed."""
    bound = {name: value for name, value in IMAGE.environment.items() if name.endswith("BIND")}
    assert sorted(int(value.rpartition(":")[2]) for value in bound.values()) == sorted(IMAGE.ports)
    ports = dict(zip(bound, free_ports(len(bound)), strict=True))
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    environ |= {**IMAGE.environment, **{name: f"127.0.0.1:{port}" for name, port in ports.items()}}
    environ["PATH"] = IMAGE.environment["PATH"].replace("/opt", f"{image}/opt").replace("$PATH", os.environ["PATH"])
    environ["RAFTKV_NODE__DATA_DIR"] = f"{image}{IMAGE.environment['RAFTKV_NODE__DATA_DIR']}"
    raftkv = shutil.which(IMAGE.entrypoint[0], path=environ["PATH"])
    assert raftkv == f"{image}/opt/raftkv/bin/raftkv"

    def healthy() -> bool:
        check = shlex.join(IMAGE.healthcheck).replace(":8080/", f":{ports['RAFTKV_TRANSPORT__HTTP__BIND']}/")
        return subprocess.run(["sh", "-c", check], env=environ, capture_output=True, check=False).returncode == 0

    assert not healthy()
    with (tmp_path / "output").open("wb") as output:
        node = subprocess.Popen(
            [raftkv, *IMAGE.command], env={**environ, "BOOTSTRAP": "true"}, cwd=tmp_path, stdout=output, stderr=output
        )
    try:
        wait_for(lambda: healthy() or node.poll() is not None, "a healthy node", 60.0)
        assert node.poll() is None, (tmp_path / "output").read_text()
        shown = subprocess.run(
            ["raftkv", "status", "--url", f"http://127.0.0.1:{ports['RAFTKV_TRANSPORT__HTTP__BIND']}", "--json"],
            env=environ,
            capture_output=True,
            text=True,
            check=True,
        )
        status = json.loads(shown.stdout)
        assert (status["storage"], status["consensus"], status["ready"]) == ("lmdb", "pysyncobj", True)
    finally:
        node.terminate()
        node.wait(timeout=60)
    assert node.returncode == 0
    assert (image / "data/identity.json").exists()
