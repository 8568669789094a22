"""A year in the life of one cluster with everything on. Add a new feature to `check`, and a new event to `STEPS`."""

from __future__ import annotations

import json
import platform
import secrets
import shlex
import shutil
import time

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plugins.auth_jwt.tests.issuer import signing_key
from raftkv_core import __version__
from raftkv_ops.deploy.rollout import run_in_parallel
from raftkv_ops.init.toml_editing import edit, parse
from raftkv_testing.deployment import wait_for
from tests.hosts import company
from tests.hosts.lab import HERE, MARKS, PATIENT, TARGET, THREE, Lab
from tests.hosts.sites import come_back, lose_the_first_site
from tests.hosts.wheels import build_released, build_wheel
from tests.support.old_code import THEN
from tools.docs.check import ROOT
from tools.packaging.dependencies import collect

pytestmark = MARKS

CONFIG = "/etc/raftkv/raftkv.toml"
BY_HAND = f"""{PATIENT}
[transport.etcd]
workers = 1
[write_check]
use = ["schema", "no_secrets"]
[sign_in]
use = ["jwt"]
[sign_in.jwt]
issuer = "https://issuer.example.org"
audience = "raftkv"
algorithms = ["EdDSA"]
keys_file = "issuer.pem"
names = {{ job = "red" }}
"""
EXAMPLES = f"""
write_check.use = ["schema", "no_secrets", "freeze"]
sign_in.use = ["jwt", "introspect"]
sign_in.introspect.url = "http://{company.HOST}:{company.PORT}/introspect"
sign_in.jwt.issuers = [
    {{ issuer = "ci", audience = "kv", algorithms = ["EdDSA"], keys_file = "ci.pem", names = {{ ci = "red" }} }},
]
service.use = ["webhook"]
service.webhook = {{ url = "http://{company.HOST}:{company.PORT}/changes", prefix = "red/" }}
"""
BROKEN = """from raftkv_core import WriteCheck, WriteCheckPlugin, hookimpl

class Broken(WriteCheck):
    def __init__(self, *_arguments):
        raise RuntimeError("this plugin is broken")

    async def check(self, caller, key, value):
        return ""

@hookimpl
def raftkv_register_write_check(register):
    register(WriteCheckPlugin("broken", "broken:Broken"))
"""


def begin(lab: Lab) -> None:
    """Set the cluster up by hand with the previous release, and edit the configuration on each host."""
    old = shlex.join([*build_released(lab.home / "then", lab.home / "old"), "python", "-m", "raftkv_server.cli"])
    shutil.copytree(ROOT / "tests/hosts/plugin", lab.home / "plugin")
    build_wheel(lab.home / "plugin", lab.home / "ours")
    key = Ed25519PrivateKey.generate()
    claims = {"iss": "https://issuer.example.org", "aud": "raftkv", "sub": "job", "exp": int(time.time()) + 86_400}
    (lab.home / "job.token").write_text(jwt.encode(claims, signing_key(key, "EdDSA"), "EdDSA"))
    (lab.home / "issuer.pem").write_bytes(
        key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    lab.hosts("up 1 2 3")
    lab.run(f"{old} init mycluster --hosts {THREE} --etcd --backup {TARGET}; mkdir -m 777 {TARGET}")
    for host in (1, 2, 3):
        lab.copy(host, f"mycluster/node{host} old/* ours/* issuer.pem")
    lab.run("for n in 1 2 3; do ssh -n root@kv$n sh node$n/install.sh 'raftkv-*.whl' & done; wait")
    for host in (1, 2, 3):
        text = edit(lab.on(host, f"cat {CONFIG}").encode(), parse(BY_HAND.encode(), "")).decode()
        lab.on(host, "/opt/raftkv/bin/pip install --no-deps raftkv_no_secrets*; cp issuer.pem /etc/raftkv")
        lab.on(
            host, f"cat >{CONFIG}; systemctl restart raftkv", text.replace('"issuer.pem', '"/etc/raftkv/issuer.pem')
        )
    wait_for(lambda: "ready" in lab.run("raftkv put config/up 1 && echo ready || true").split(), "the cluster")
    lab.run("""raftkv token add red --team red >red.token; echo '{"type": "integer"}' >integer.json
        raftkv schema set flags/ integer.json; raftkv quota set small/ --bytes 5""")


def check(lab: Lab) -> None:
    """Every member enforces every feature, the newest backup restores, and the doctor is content."""
    mark = secrets.token_hex(8)
    has_examples = (lab.home / "opaque.token").exists()
    examples = [
        ("opaque.token", f"red/{mark}", "1", "HTTP/1.1 204"),
        ("opaque.token", "blue/job", "1", "may not write"),
        ("$RAFTKV_TOKEN_FILE", "prod/price", "9", "prod/ is frozen: the sale is on"),
    ]

    def check_member(url: str) -> None:
        for token, key, value, answer in [
            ("red.token", "red/mark", mark, "HTTP/1.1 204"),
            ("job.token", "red/job", "1", "HTTP/1.1 204"),
            ("job.token", "blue/job", "1", "may not write"),
            ("/dev/null", "red/job", "1", "HTTP/1.1 401"),
            ("$RAFTKV_TOKEN_FILE", "flags/a", "junk", "schema"),
            ("$RAFTKV_TOKEN_FILE", "config/a", "PRIVATE KEY", "contains a private key"),
            ("$RAFTKV_TOKEN_FILE", "small/more", "1", "quota_exceeded"),
            *(examples if has_examples else ()),
        ]:
            options = f'-sSi --retry 5 --cacert mycluster/ca.pem -H "Authorization: Bearer $(cat {token})"'
            said = lab.run(f"curl {options} -X PUT --data-binary '{value}' {url}/v1/kv/{key}")
            assert answer in said, (url, key, said)
        assert mark in lab.run(f"ETCDCTL_ENDPOINTS={url.replace(':8080', ':2379')} etcdctl get red/mark")

    run_in_parallel(check_member, lab.run('echo "$RAFTKV_URL"').strip().split(","))
    if has_examples:
        wait_for(lambda: f"red/{mark}" in (lab.home / "posted").read_text(), "the webhook")
    epoch = lab.wait_saved()
    backups = [f"raftkv backups verify --epoch {epoch}", f"rm -f newest; raftkv backups fetch newest --epoch {epoch}"]
    doctor, *_ = run_in_parallel(lab.run, ["raftkv doctor", *backups])
    assert mark.encode() in (lab.home / "newest").read_bytes()
    assert "checked 3 of 3 members: nothing needs action" in doctor


def releases(lab: Lab) -> set[str]:
    return {each["release"] for each in json.loads(lab.run("raftkv status --json"))["cluster"]["members"]}


def starts(lab: Lab) -> list[str]:
    """Return what changes with each restart of a node."""
    return run_in_parallel(lambda host: lab.on(host, "systemctl show --property InvocationID raftkv"), (1, 2, 3))


def upgrade(lab: Lab) -> None:
    before = starts(lab)
    assert "from an edit there" in lab.deploy("--wheel dist --dry-run")
    assert "no_secrets" not in (lab.home / "mycluster/raftkv.toml").read_text()
    assert "raftkv_no_secrets was installed by hand" in lab.refusal("--wheel dist")
    lab.run("mkdir -p mycluster/plugins; cp ours/* mycluster/plugins")
    assert starts(lab) == before
    lab.deploy("--wheel dist")
    assert "no_secrets" in (lab.home / "mycluster/raftkv.toml").read_text()
    assert releases(lab) == {__version__}
    assert lab.deploy("--wheel dist").count("up to date") == 4


def way_back(lab: Lab) -> None:
    lab.deploy("--wheel old")
    assert releases(lab) == {THEN}


def finished_upgrade(lab: Lab) -> None:
    """The first run is interrupted; until then it keeps a second one out."""
    with lab.start("echo $$; exec raftkv deploy mycluster --yes --wheel dist") as first:
        assert first.stdout is not None
        pid = first.stdout.readline().strip()
        assert any(line.endswith(": starting\n") for line in first.stdout)
        lab.run(f"kill -STOP {pid}")
        refusal = lab.refusal()
        lab.run(f"kill -KILL {pid}")
        first.kill()
    assert "another deployment is running" in refusal
    for host in (1, 2, 3):
        lab.on(host, "flock /run/raftkv-deploy.lock true")
    lab.deploy("--wheel dist")
    lab.run("raftkv finish-upgrade --yes")
    assert releases(lab) == {__version__}


def example_plugins(lab: Lab) -> None:
    """The three of the plugin guide: one as a wheel, and two as files. A second issuer comes with them."""
    examples, folder = ROOT / "docs/examples", lab.home / "mycluster"
    source = shutil.copytree(examples / "raftkv-freeze", lab.home / "freeze")
    shutil.copy(build_wheel(source, source / "dist"), folder / "plugins")
    for name in ("introspect", "webhook"):
        shutil.copy(examples / f"raftkv-{name}/raftkv_{name}.py", folder / "plugins")
    shutil.copy(folder / "issuer.pem", folder / "ci.pem")
    shared = folder / "raftkv.toml"
    shared.write_bytes(edit(shared.read_bytes(), parse(EXAMPLES.encode(), "")))
    lab.run(f"python {shlex.quote(company.__file__)} >posted 2>company.log &")
    lab.deploy()
    lab.run(f"raftkv put freeze/prod/ 'the sale is on'; echo {company.TOKEN} >opaque.token")


def self_repair(lab: Lab) -> None:
    """While the member is stopped, a deployment neither starts it nor stops another."""
    data = "/var/lib/raftkv/node2"
    lab.run("raftkv put rotting INTACT-VALUE; raftkv get rotting --url https://kv2.example.org:8080")
    lab.on(2, f"systemctl stop raftkv; grep -rl INTACT- {data}/storage | xargs sed -i s/INTACT-/ROTTEN-/g")
    before = starts(lab)
    with lab.edited("raftkv.toml", "", '\n[logging]\nlevel = "debug"\n'):
        assert "not a healthy majority; node2: it was stopped" in lab.refusal()
    assert starts(lab) == before
    lab.deploy("--start node2")
    wait_for(lambda: "repaired" in lab.on(2, f"ls {data}").split(), "the repair")
    assert lab.run("raftkv get rotting --url https://kv2.example.org:8080").strip() == "INTACT-VALUE"
    lab.on(2, f"rm {data}/repaired")  # as the doctor says, once the disk is checked


def changed_setting(lab: Lab) -> None:
    """An edit on one host stays, and a copy of the folder from before is refused."""
    lab.on(3, f"printf '\\n[log]\\nstall_s = 99.0\\n' >>{CONFIG}")
    lab.run("cp -r mycluster stale; cat >>mycluster/raftkv.toml", '\n[security]\naudit_prefixes = ["audited/"]\n')
    assert "node3 alone has log.stall_s = 99.0" in lab.deploy()
    lab.run("raftkv put audited/key 1")
    for host in (1, 2, 3):
        assert "audited/key" in lab.on(host, "raftkv get audited/key; cat /var/log/raftkv/audit.jsonl")
    assert "stall_s = 99.0" in lab.on(3, f"cat {CONFIG}")
    assert "from a newer copy of this cluster directory" in lab.run("! raftkv deploy stale --yes")


def misspelt_setting(lab: Lab) -> None:
    before = starts(lab)
    with lab.edited("raftkv.toml", "audit_prefixes", "audit_prefixs"):
        assert "Did you mean" in lab.refusal()
        assert "Did you mean" in lab.refusal("--dry-run")
    assert starts(lab) == before


def broken_plugin(lab: Lab) -> None:
    """It passes the check and fails at the start, so one node restarts, and goes back."""
    before = starts(lab)
    (plugin := lab.home / "mycluster/plugins/broken.py").write_text(BROKEN)
    with lab.edited("raftkv.toml", '"no_secrets"', '"no_secrets", "broken"'):
        said = lab.refusal()
    plugin.unlink()
    assert "this plugin is broken" in said, said
    assert "did not start" in said, said
    assert "runs with its previous unit, files and release again" in said, said
    assert lab.deploy().count("up to date") == 4
    assert len({*starts(lab)} - {*before}) == 1


def renewal(lab: Lab) -> None:
    before = starts(lab)
    lab.run("raftkv init mycluster --renew")
    lab.deploy()
    served = lab.run("""python -c 'import ssl; print(ssl.get_server_certificate(("kv1", 8080)))'""")
    assert served.strip() in (lab.home / "mycluster/node1/node.pem").read_text()
    assert starts(lab) == before


def replaced_host(lab: Lab) -> None:
    """The new one has no package index."""
    lab.hosts("wipe 3")
    assert "cannot be reached" in lab.refusal()
    lab.hosts("up 3")
    assert "--add kv3.example.org" in lab.refusal("--wheel dist")
    lab.run("raftkv init mycluster --add kv3.example.org")
    lab.on(3, "rm -r /srv/wheels")
    assert "make dist ARGS='--python 3.11'" in lab.refusal("--wheel dist")
    collect(next(lab.home.glob("dist/*.whl")), "3.11", platform.machine(), lab.home / "dist/dependencies")
    assert "node4 has replaced node3" in lab.deploy("--wheel dist")


def second_admin(lab: Lab) -> None:
    """With a clone, the shared secrets and no node's key. The first admin then replaces a token that has leaked."""
    commit = "git -C mycluster add -A; git -C mycluster -c user.name=a -c user.email=a@example.org commit -qm change"
    lab.run(f"git init -q mycluster; {commit}; git clone -q mycluster second")
    lab.run("cp mycluster/{admin.token,cluster.secret,issuer.pem,ci.pem} second")
    assert lab.run("raftkv deploy second --yes").count("up to date") == 4
    lab.run("cp mycluster/admin.token leaked; cat >mycluster/admin.token", secrets.token_hex(24))
    lab.deploy()
    lab.run(f"{commit}; git -C second pull -q")
    assert "lacks the newest admin.token" in lab.run("! raftkv deploy second --yes")
    assert lab.run("cp mycluster/admin.token second; raftkv deploy second --yes").count("up to date") == 4
    lab.run(". second/admin.env; raftkv get red/mark; ! raftkv get red/mark --token-file leaked")


def total_loss(lab: Lab) -> None:
    lab.hosts("wipe 1 2 3")
    lab.hosts("up 1 2 3")
    assert "raftkv init mycluster --restore" in lab.refusal("--wheel dist")
    assert "had 4 members" not in lab.run(f"raftkv init mycluster --restore {TARGET} --hosts {THREE}")
    lab.deploy("--wheel dist")
    assert lab.run("raftkv get rotting").strip() == "INTACT-VALUE"
    restart_webhook(lab)


def second_site(lab: Lab) -> None:
    lose_the_first_site(lab)
    restart_webhook(lab)


def restart_webhook(lab: Lab) -> None:
    """A new epoch has no history, so the webhook must begin anew."""
    position = "raftkv/positions/webhook"
    lab.run(f"raftkv delete {position}")
    wait_for(
        lambda: lab.run(f"raftkv put red/a 1 &>/dev/null; raftkv get {position} 2>/dev/null || true"), "the webhook"
    )


STEPS = [
    upgrade,
    way_back,
    finished_upgrade,
    example_plugins,
    self_repair,
    changed_setting,
    misspelt_setting,
    broken_plugin,
    renewal,
    replaced_host,
]


def test_cluster_serves_through_a_simulated_year_of_operations(lab: Lab) -> None:
    """Until its token is replaced, a writer sees no failure and keeps its lock."""
    begin(lab)
    check(lab)
    with lab.start(shlex.join(["python", str(HERE / "writer.py")])) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline() == "writing\n"
        for step in STEPS:
            print(step.__name__, flush=True)
            step(lab)
            check(lab)
            assert writer.poll() is None, writer.stdout.read()
        assert (writer.communicate()[0], writer.returncode) == ("", 0)
    for step in (second_admin, total_loss, second_site, come_back):
        step(lab)
        check(lab)
