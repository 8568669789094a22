"""`raftkv init`: checks its options, makes all files in memory, writes them, and prints the next steps."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Final

import typer

from raftkv_core.errors import ConfigError
from raftkv_server.cli.config_text import fresh_cluster_id
from raftkv_server.cli.init.certificates import Authority, new_key
from raftkv_server.cli.init.cluster import ROOT, ROOT_KEY, Choices, Cluster, Ports
from raftkv_server.cli.init.hosts import parse_hosts
from raftkv_server.cli.init.kubernetes import Kubernetes, check_names, pod_names
from raftkv_server.cli.init.machines import Machines
from raftkv_server.cli.lazy import installed_plugins, names_of
from raftkv_server.cli.up.layout import HTTP_PORT, consensus_engines

__all__ = ["init"]

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_TLS_OPTIONS: Final = {"tls_certificate_file", "tls_key_file", "tls_authority_file"}
_OPTIONS: Final = {
    "hosts": {"consensus", "etcd", "http_port"},
    "kubernetes": {"consensus", "etcd", "nodes", "namespace", "image"},
    "add": set(),
    "renew": set(),
}
"""The things that `init` does, each with the options that apply to it besides those of the authority."""
_PORT_MIN: Final = HTTP_PORT - min(Ports()) + 1024
_PORT_MAX: Final = HTTP_PORT - max(Ports()) + 65_535


def init(
    context: typer.Context,
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="Where to write; its name is the cluster's.")],
    *,
    hosts: Annotated[
        str, typer.Option(metavar="HOST,…", help="Begin a cluster on these names or IP addresses.")
    ] = "",
    add: Annotated[
        str, typer.Option(metavar="HOST", help="Write a new node, also to replace one. On Kubernetes, name the pod.")
    ] = "",
    renew: Annotated[bool, typer.Option("--renew", help="Replace the certificates, for another year.")] = False,
    etcd: Annotated[bool, typer.Option("--etcd", help="Serve etcd's clients too.")] = False,
    consensus: Annotated[
        str, typer.Option(help="Consensus engine.", autocompletion=names_of("consensus"))
    ] = "sidecar",
    http_port: Annotated[
        int, typer.Option(help="Port for clients; all other ports shift with it.", min=_PORT_MIN, max=_PORT_MAX)
    ] = HTTP_PORT,
    ca: Annotated[
        Path | None,
        typer.Option(help="Sign with your own authority: its certificate, then any others up to the root."),
    ] = None,
    ca_key: Annotated[Path | None, typer.Option(help="The authority's key. Default: in the file of --ca.")] = None,
    kubernetes: Annotated[bool, typer.Option("--kubernetes", help="Begin a cluster as a StatefulSet.")] = False,
    nodes: Annotated[int, typer.Option(help="With --kubernetes: the number of pods.", min=1, max=9)] = 3,
    namespace: Annotated[str, typer.Option(help="With --kubernetes: the namespace of all objects.")] = "default",
    image: Annotated[
        str,
        typer.Option(help="With --kubernetes: the image, built from the Dockerfile. Default: raftkv:VERSION."),
    ] = "",
) -> None:
    """Write everything that the machines of a secure cluster need.

    Each host gets a folder with its configuration, certificate, secrets and
    systemd unit. This contacts no host, and prints the next steps. For a trial
    on this machine, use --hosts 127.0.0.2,127.0.0.3,127.0.0.4.
    """
    action = _action(context)
    for path in (folder, *(file.resolve() for file in (ca, ca_key) if file)):
        if not str(path).isprintable():
            raise ConfigError(f"the path {str(path)!r} has letters that cannot be printed or saved; rename it")
    if renew:
        return _renew(Cluster.read(folder), ca, ca_key)
    if action == "add":
        return _add(Cluster.read(folder), add, ca, ca_key)
    name = folder.resolve().name
    if kubernetes:
        image = image or f"raftkv:{version('raftkv')}"
        check_names(name, namespace, image)
    if ca_key and not ca:
        raise ConfigError("--ca-key needs --ca, the certificate of that key")
    choices = Choices(
        name=name,
        id=fresh_cluster_id(),
        consensus=consensus,
        etcd=etcd,
        http_port=http_port,
        namespace=namespace if kubernetes else "",
        ca_file=str(ca.resolve()) if ca else "",
        ca_key_file=str(ca_key.resolve()) if ca_key else "",
    )
    return _create(folder, choices, pod_names(name, nodes) if kubernetes else parse_hosts(hosts), image)


def _action(context: typer.Context) -> str:
    """Return what the options ask for. Raises ConfigError unless that is one thing, to which all of them apply."""
    sources = {name: context.get_parameter_source(name) for name in context.params}
    given = {name for name, source in sources.items() if source is not None and source.name == "COMMANDLINE"}
    if len(asked := given & _OPTIONS.keys()) != 1:
        raise ConfigError(
            "give one of --hosts and --kubernetes to begin a cluster, or one of --add and --renew for an existing one"
        )
    (action,) = asked
    if stray := sorted(given - _OPTIONS[action] - {action, "folder", "ca", "ca_key"}):
        belongs = " or ".join(f"--{other}" for other, options in _OPTIONS.items() if stray[0] in options)
        raise ConfigError(f"--{stray[0].replace('_', '-')} goes with {belongs}, not with --{action}")
    return action


def _create(folder: Path, choices: Choices, hosts: Sequence[str], image: str) -> None:
    if not _NAME.fullmatch(choices.name):
        raise ConfigError(
            f"{choices.name!r} cannot name a cluster; choose a folder whose name has up to 64 letters, digits, "
            "dots, dashes and underscores, and begins with a letter or digit"
        )
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(
            f"{folder} exists and is not an empty folder; nothing was changed. Choose another name, or use --add or "
            "--renew if it holds a cluster"
        )
    _check_plugins(choices)
    key = {} if choices.ca_file else {ROOT_KEY: new_key()}
    authority = Authority.create(choices.name, key[ROOT_KEY]) if key else _load_authority(folder, choices, None, None)
    cluster = Cluster.new(folder, choices, hosts, authority.root)
    target = _target(cluster, authority, image)
    cluster.write(key | target.create())
    folder.chmod(0o700)
    if len(hosts) < 3 or len(hosts) % 2 == 0:
        spare, better = (len(hosts) - 1) // 2, max(3, len(hosts) + 1)
        _warn(f"a cluster of {len(hosts)} survives the loss of {spare or 'no node'}; {better} would survive one more")
    nodes = ", ".join(f"{node_id} on {host}" for node_id, host in cluster.hosts.items())
    typer.echo(f"Wrote {folder}: {nodes}.")
    typer.echo(f"Keep it safe: it gives full access to the cluster. {_validity(authority)}")
    _print_steps([*target.create_steps(), _become_admin(cluster), "raftkv doctor"])


def _add(cluster: Cluster, text: str, ca: Path | None, ca_key: Path | None) -> None:
    authority = _load_authority(cluster.folder, cluster.choices, ca, ca_key)
    cluster.shared[ROOT] = _trusted(cluster, authority)
    target = _target(cluster, authority)
    host = target.parse(text)
    replaced = {where: node_id for node_id, where in cluster.hosts.items()}.get(host)
    node_id = cluster.add(host)
    cluster.write(target.add(node_id))
    typer.echo(f"Wrote {node_id} on {host} to {cluster.folder}. {_validity(authority)}")
    new = f"{node_id} {shlex.quote(target.raft_address(node_id))}"
    add, replace = f"raftkv members add {new}", f"raftkv members replace {replaced or 'OLD'} {new}"
    if replaced:
        typer.echo(f"It takes the place of {replaced}, which must not run any more.")
    admit = f"{replace}    # if {replaced} is no member: {add}" if replaced else f"{add}    # or: {replace}"
    check = "raftkv doctor    # prints the new cluster.members for the first nodes"
    _print_steps([*target.add_steps(node_id), _become_admin(cluster), admit, check])


def _renew(cluster: Cluster, ca: Path | None, ca_key: Path | None) -> None:
    authority, before = _load_authority(cluster.folder, cluster.choices, ca, ca_key), cluster.shared[ROOT]
    if authority.ends_soon and not (ca or cluster.choices.ca_file):
        authority = authority.extended()
    cluster.shared[ROOT] = _trusted(cluster, authority)
    target = _target(cluster, authority)
    cluster.write(target.renew() | {ROOT: cluster.shared[ROOT]})
    typer.echo(f"Renewed the certificates in {cluster.folder}; nodes need no restart. {_validity(authority)}")
    if cluster.shared[ROOT] != before:
        typer.echo(f"The authority's certificate is new too: give {cluster.folder / ROOT} to all clients.")
    _print_steps([*target.renew_steps(), _become_admin(cluster), "raftkv doctor"])


def _target(cluster: Cluster, authority: Authority, image: str = "") -> Machines | Kubernetes:
    if not authority.is_known_to_go:
        fault = "programs in Go cannot use the keys of this authority; they need RSA, Ed25519, P-256, P-384 or P-521"
        if cluster.choices.consensus == "sidecar":
            raise ConfigError(f"{fault}. The sidecar is one of them: choose another authority")
        _warn(f"{fault}. So etcdctl and Kubernetes will not connect")
    return Kubernetes(cluster, authority, image) if cluster.choices.namespace else Machines(cluster, authority)


def _check_plugins(choices: Choices) -> None:
    registry = installed_plugins()
    for transport in ("http", "etcd") if choices.etcd else ("http",):
        registry.transport(transport)
    registry.consensus(choices.consensus)
    secure = [
        name
        for name in consensus_engines(registry)
        if {*registry.consensus(name).settings.__struct_fields__} >= _TLS_OPTIONS
    ]
    if choices.consensus not in secure:
        raise ConfigError(
            f"consensus {choices.consensus!r} does not replicate over TLS; installed engines that do: "
            f"{', '.join(secure) or 'none'}"
        )


def _load_authority(folder: Path, choices: Choices, ca: Path | None, ca_key: Path | None) -> Authority:
    """Read the authority from where the options say, else from where it was at the first run."""
    if ca:
        chain_file, key_file = ca, ca
    elif choices.ca_file:
        chain_file, key_file = Path(choices.ca_file), Path(choices.ca_key_file or choices.ca_file)
    else:
        chain_file, key_file = folder / ROOT, folder / ROOT_KEY
    return Authority.load(chain_file, ca_key or key_file, _ask_passphrase)


def _trusted(cluster: Cluster, authority: Authority) -> bytes:
    """Return the roots for the nodes to trust. Raises ConfigError if the members do not know the authority."""
    try:
        roots = authority.updated_in(cluster.shared[ROOT])
    except ValueError:
        raise ConfigError(f"{cluster.folder / ROOT} is not in PEM format; copy it back from a node") from None
    if roots is None:
        raise ConfigError(
            f"the members would refuse this authority's certificates, as its root is not in {cluster.folder / ROOT}. "
            "To change the authority, first append the new root to that file and to its copy on every node"
        )
    return roots


def _ask_passphrase() -> bytes:
    if not sys.stdin.isatty():
        raise ConfigError("the authority's key is encrypted; run this on a terminal, to type its passphrase")
    return str(typer.prompt("Passphrase of the authority's key", hide_input=True, err=True)).encode()


def _validity(authority: Authority) -> str:
    reason = ", when the authority expires" if authority.ends_soon else ""
    return f"Certificates last until {authority.issues_until:%Y-%m-%d}{reason}."


def _become_admin(cluster: Cluster) -> str:
    return f"source {cluster.argument('admin.env')}"


def _warn(text: str) -> None:
    typer.echo(f"warning: {text}", err=True)


def _print_steps(steps: Sequence[str]) -> None:
    typer.echo("\nNext:\n" + "\n".join(f"  {step}" for step in steps))
