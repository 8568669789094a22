"""Rejects inconsistent configurations, such as a feature that the engine lacks or a port used twice.

Each check returns an error message, or "". `where("log.sync")` returns the file and line or the variable that set a
key, for the message.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any, NamedTuple

from raftkv_core._util.suggest import did_you_mean
from raftkv_core.addresses import Address
from raftkv_core.commands.cluster_settings import check_settings, settings_warnings
from raftkv_core.config import Config
from raftkv_core.config.cluster_secret import read_secret
from raftkv_core.config.sources import variable
from raftkv_core.errors import ConfigError, InvalidRequest
from raftkv_core.hookspecs import Listener
from raftkv_core.limits import NODE_ID_BYTES_MAX, NODE_ID_PATTERN
from raftkv_core.registry import Registry
from raftkv_core.values import Finding

__all__ = [
    "capabilities",
    "check_config",
    "check_machine",
    "config_finding",
    "config_warnings",
    "initial_settings_warnings",
    "insecure_listeners",
    "is_storage_durable",
    "listeners",
    "load_selected",
]

Where = Callable[[str], str]


def capabilities(config: Config, registry: Registry) -> frozenset[str]:
    """Return the capabilities of the configured storage and consensus engines together.

    `durable` requires both a storage engine that declares it and `log.sync`: without the sync, a power loss loses the
    newest acknowledged writes, even if the storage survives. Only `is_storage_durable` says how the store is kept.
    """
    consensus = registry.consensus(config.consensus.name)
    found: set[str] = set(_storage_capabilities(config, registry))
    if not config.log.sync:
        found.discard("durable")
    return frozenset(found | consensus.capabilities(registry.settings(consensus, config.consensus.settings)))


def is_storage_durable(config: Config, registry: Registry) -> bool:
    """Return whether the storage engine keeps its own files, so that the node needs no snapshot file for it."""
    return "durable" in _storage_capabilities(config, registry)


def _storage_capabilities(config: Config, registry: Registry) -> frozenset[str]:
    storage = registry.storage(config.storage.name)
    return storage.capabilities(registry.settings(storage, config.storage.settings))


def listeners(config: Config, registry: Registry) -> list[tuple[str, Listener]]:
    """Return every address that the transports bind, with the transport's name."""
    found = []
    for selected in config.transports:
        plugin = registry.transport(selected.name)
        bound = plugin.listeners(registry.settings(plugin, selected.settings))
        found += [(selected.name, _guess_protection(listener, selected.settings)) for listener in bound]
    return found


def _guess_protection(listener: Listener, settings: Mapping[str, Any]) -> Listener:
    """Return the listener with `asks_for_credential` and `is_encrypted` inferred, where its plugin left them None."""
    is_encrypted = listener.is_encrypted
    if is_encrypted is None and "tls_cert_file" in settings:
        is_encrypted = bool(settings["tls_cert_file"])

    asks_for_credential = listener.asks_for_credential
    if asks_for_credential is None:
        # A plugin may call a listener `protected` although it has only TLS, which admits everybody.
        has_only_tls = is_encrypted and not _requires_credential(listener, settings)
        asks_for_credential = listener.protected and not has_only_tls
    return replace(listener, asks_for_credential=asks_for_credential, is_encrypted=is_encrypted)


def _requires_credential(listener: Listener, settings: Mapping[str, Any]) -> bool:
    """Return whether the standard listener settings require a user, a token or a client certificate."""
    credential_keys = ["token_file", "tls_client_ca_file"]
    if listener.name == "management":
        credential_keys.append("join_token_file")
    return settings.get("access") == "names" or any(map(settings.get, credential_keys))


def insecure_listeners(config: Config, registry: Registry) -> list[str]:
    """Return the listeners beyond loopback that require no credential, as `http.main (0.0.0.0:8080)`."""
    found = [
        f"{transport}.{listener.name} ({listener.bind})"
        for transport, listener in listeners(config, registry)
        if not listener.asks_for_credential and not Address.parse(listener.bind).is_loopback
    ]
    return found + ([f"raft ({config.node.raft_bind})"] if _accepts_unauthenticated_peers(config, registry) else [])


def load_selected(config: Config, registry: Registry) -> None:
    """Import the selected plugins, except transports that run in their own processes.

    Raises ConfigError if that fails, for example because a library is missing or a class lacks a method.
    """
    transports = [("transport", selected.name) for selected in config.transports]
    for kind, name in (("storage", config.storage.name), ("consensus", config.consensus.name), *transports):
        plugin = registry.plugin(kind, name)
        if plugin.load:
            registry.load(plugin)


def check_machine(config: Config, registry: Registry, *, prepare: bool) -> None:
    """Raise ConfigError if this host lacks a file or program that the configuration needs.

    With `prepare`, first let the consensus engine install or build missing programs, which may take minutes.
    """
    _check_secret_files(config)

    selected_by_kind = {"storage": [config.storage], "transport": config.transports, **config.extensions}
    for kind, selected_plugins in selected_by_kind.items():
        for selected in selected_plugins:
            plugin: Any = registry.plugin(kind, selected.name)
            if kind in config.extensions:
                # Extensions run in other processes, so the node's own start would not reveal an import error.
                registry.load(plugin)
            try:
                plugin.check(registry.settings(plugin, selected.settings))
            except ConfigError as error:
                raise ConfigError(f"[{kind}.{selected.name}] {error}") from error

    consensus = registry.consensus(config.consensus.name)
    settings = registry.settings(consensus, config.consensus.settings)
    if prepare:
        consensus.prepare(settings)
    consensus.check(settings)


def _check_secret_files(config: Config) -> None:
    """Raise ConfigError if a file with a cluster secret is unusable, or only the previous secret is set."""
    read_secret(config.cluster.secret_file)
    previous_secret = read_secret(config.cluster.previous_secret_file, "previous_secret_file")
    if previous_secret and not config.cluster.secret_file:
        raise ConfigError(
            "cluster.previous_secret_file is set without cluster.secret_file; name the new secret there"
        )


def check_config(config: Config, registry: Registry, where: Where, directory: Path) -> list[str]:
    """Validate the whole configuration: raise ConfigError for the first error, or return the warnings.

    `directory` is the base of the relative paths in the configuration file.
    """
    for problem in _run_checks(config, registry, where, directory):
        if problem:
            raise ConfigError(problem)

    return [*config_warnings(config, registry), *initial_settings_warnings(config)]


def initial_settings_warnings(config: Config) -> list[str]:
    """Return the warnings of `[cluster.settings]`. A running node warns of the cluster's current settings instead."""
    return [f"cluster.settings.{warning}" for warning in settings_warnings(config.cluster.settings).values()]


def _run_checks(config: Config, registry: Registry, where: Where, directory: Path) -> Iterator[str]:
    """Yield each check's error message, or "". Later checks rely on earlier ones having passed."""
    replicated = "replicated" in capabilities(config, registry)
    yield _check_addresses(config, where)
    yield _check_auto_join(config, where)
    yield _check_observer(config, registry, where)
    yield _check_bootstrap_and_join(config, replicated, where)
    yield _check_members(config, where)
    yield _check_log_sync(config, where)
    yield _check_cluster_settings(config, where)
    yield _check_ports(config, registry, replicated)
    yield _check_users_are_not_bypassed(config, registry)
    yield _check_exposure(config, registry, where, directory)
    yield _check_write_checks_are_not_bypassed(config, registry)


def _accepts_unauthenticated_peers(config: Config, registry: Registry) -> bool:
    """Return whether hosts other than this one can connect to raft_bind without any credential."""
    plugin = registry.consensus(config.consensus.name)
    return (
        "replicated" in capabilities(config, registry)
        and not Address.parse(config.node.raft_bind).is_loopback
        and not config.cluster.secret_file
        and not plugin.protected(registry.settings(plugin, config.consensus.settings))
    )


def _check_bootstrap_and_join(config: Config, replicated: bool, where: Where) -> str:
    """Return an error message if the options for bootstrap and join contradict each other or the engine."""
    engine = config.consensus.name
    if config.node.bootstrap and config.node.join_addr:
        return (
            f"node.bootstrap{where('node.bootstrap')} starts a new cluster and node.join_addr"
            f"{where('node.join_addr')} joins an existing one; set only one of them"
        )
    if len(config.cluster.members) > 1 and not replicated:
        return (
            f"cluster.members{where('cluster.members')} names {len(config.cluster.members)} members, but consensus "
            f"{engine!r} does not replicate; choose an engine that does (`raftkv plugins`), or list one member"
        )
    if config.node.join_addr and not replicated:
        return (
            f"node.join_addr{where('node.join_addr')} is set, but consensus {engine!r} does not replicate, so the "
            "node cannot join a cluster; choose an engine that does (`raftkv plugins`), or remove node.join_addr"
        )

    return ""


def _check_auto_join(config: Config, where: Where) -> str:
    """Return an error message if `node.auto_join` lacks an option that it needs or has one that it excludes, or "".

    `where(key)` returns the place that set an option, such as " (raftkv.toml:3)", or "" for a default.
    """
    node = config.node
    if not node.auto_join:
        return ""

    is_id_set_explicitly = bool(where("node.id"))
    if is_id_set_explicitly:
        problem = f"generates the node id, so remove node.id{where('node.id')}"
    elif node.bootstrap:
        problem = f"never bootstraps, so remove node.bootstrap{where('node.bootstrap')} and run `raftkv begin` once"
    elif not node.join_addr:
        problem = "needs node.join_addr: the management addresses of the nodes"
    elif not config.cluster.secret_file:
        problem = (
            "needs cluster.secret_file, with which a node proves that it may replace a member; "
            "`raftkv config secret` creates one"
        )
    elif _advertises_wildcard(config):
        problem = "needs node.raft_advertise: an address at which other members reach this node"
    else:
        return ""

    return f"node.auto_join{where('node.auto_join')} {problem}"


def _check_observer(config: Config, registry: Registry, where: Where) -> str:
    option = f"node.join_as_observer{where('node.join_as_observer')}"
    if config.node.join_as_observer and not config.node.join_addr:
        return f"{option} needs node.join_addr; without it, use `raftkv members add --observer`"
    if config.node.join_as_observer and "observers" not in capabilities(config, registry):
        return f"{option}: consensus {config.consensus.name!r} has no observers; 'sidecar' has them"
    return ""


def _check_members(config: Config, where: Where) -> str:
    """Return an error message if `cluster.members` is invalid, or "". `where(key)` says where an option was set."""
    members = config.cluster.members
    option = f"cluster.members{where('cluster.members')}"
    for member in members:
        if not re.fullmatch(NODE_ID_PATTERN, member):
            return (
                f"{option}: {member!r} is not a valid node id; use 1 to "
                f"{NODE_ID_BYTES_MAX} letters, digits, dots, dashes and underscores"
            )

    must_be_listed = members and not config.node.join_addr
    if must_be_listed and config.node.id not in members:
        return (
            f"node.id = {config.node.id!r}{where('node.id')} is not in {option}: "
            f"{', '.join(sorted(members))}.{did_you_mean(config.node.id, members)} "
            "If this node is a member already, add it with its address. "
            "To join a running cluster or replace a member, leave cluster.members out"
        )

    for first, second in combinations(sorted(members), 2):
        if members[first] == members[second]:
            return f"{option}: {first} and {second} have the same address, {members[first]}; give one of them another"
    return ""


def _check_log_sync(config: Config, where: Where) -> str:
    """Return an error message if a member of a cluster does not sync its log, unless `log.unsafe` allows that."""
    is_in_cluster = len(config.cluster.members) > 1 or config.node.join_addr
    if config.log.sync or config.log.unsafe or not is_in_cluster:
        return ""
    return (
        f"log.sync = false{where('log.sync')} in a cluster: a power loss could undo acknowledged writes. "
        "Set it to true, or log.unsafe = true if this data may be lost"
    )


def _check_addresses(config: Config, where: Where) -> str:
    """Return an error message for the first invalid address in `[node]` or `cluster.members`, or "".

    `where(key)` says where an option was set.
    """
    addresses_by_key = {
        "node.raft_bind": [config.node.raft_bind],
        "node.raft_advertise": [config.node.raft_advertise] if config.node.raft_advertise else [],
        "node.join_addr": config.node.join_addresses,
    }
    for key, addresses in addresses_by_key.items():
        for address in addresses:
            error = _address_error(address)
            if error:
                return f"{key}{where(key)}: {error}"

    for member, address in config.cluster.members.items():
        error = _address_error(address)
        if error:
            return f"cluster.members.{member}{where('cluster.members')}: {error}"
    return ""


def _address_error(text: str) -> str:
    try:
        address = Address.parse(text)
    except ValueError as error:
        return str(error)
    return f"expected host:port, not {text!r}" if address.port == -1 else ""


def _check_cluster_settings(config: Config, where: Where) -> str:
    try:
        check_settings(config.cluster.settings)
    except InvalidRequest as error:
        return f"cluster.settings{where('cluster.settings')}: {error}"
    return ""


def _check_ports(config: Config, registry: Registry, replicated: bool) -> str:
    """Return an error message if a listener's address is invalid or overlaps with another, or ""."""
    bindings: list[tuple[str, Address]] = []
    if replicated:
        # An engine without peers does not open the Raft port.
        bindings.append(("node.raft_bind", Address.parse(config.node.raft_bind)))

    for transport, listener in listeners(config, registry):
        name = f"transport.{transport} listener {listener.name!r}"
        try:
            bindings.append((name, Address.parse(listener.bind)))
            if listener.advertise:
                Address.parse(listener.advertise)
        except ValueError as error:
            return f"{name}: {error}"

    for listener in _engine_listeners(config, registry):
        name = f"consensus.{config.consensus.name} listener {listener.name!r}"
        bindings.append((name, Address.parse(listener.bind)))
    return _describe_first_overlap(bindings)


def _describe_first_overlap(bindings: Sequence[tuple[str, Address]]) -> str:
    """Return an error message for the first two named addresses that cannot both be bound, or ""."""
    for (first_name, first), (second_name, second) in combinations(bindings, 2):
        if first.overlaps(second):
            addresses = f"{_format_address(first)} ({_format_address(second)})"
            return f"{first_name} and {second_name} both bind {addresses}; change one of the ports"
    return ""


def _engine_listeners(config: Config, registry: Registry) -> Sequence[Listener]:
    plugin = registry.consensus(config.consensus.name)
    bound = plugin.listeners(registry.settings(plugin, config.consensus.settings))
    return [_guess_protection(listener, config.consensus.settings) for listener in bound]


def _check_users_are_not_bypassed(config: Config, registry: Registry) -> str:
    """Return an error message if one transport requires users, but another listener accepts anonymous clients.

    Return "" otherwise. A transport requires users if it has `access = "names"`.
    """
    requiring_users = [each.name for each in config.transports if each.settings.get("access") == "names"]
    if not requiring_users:
        return ""

    requirement = f'transport.{requiring_users[0]}.access = "names"'
    for transport in config.transports:
        accepts_anonymous = transport.settings.get("access") == "auto" and not transport.settings.get("token_file")
        if accepts_anonymous:
            return (
                f"{requirement}, but transport.{transport.name} gives every client admin access; "
                f'set transport.{transport.name}.access = "names" too'
            )

    open_addresses = [
        listener.bind for listener in _engine_listeners(config, registry) if not listener.asks_for_credential
    ]
    if not open_addresses:
        return ""

    engine = f"consensus.{config.consensus.name}"
    return (
        f"{requirement}, but {engine} accepts writes without a token at "
        f"{' and '.join(open_addresses)}; set {engine}.token_file, or turn those listeners off"
    )


def _check_write_checks_are_not_bypassed(config: Config, registry: Registry) -> str:
    """Return an error message if a listener bypasses the write-check plugins, which run only in workers, or ""."""
    if "write_check" not in config.extensions:
        return ""
    requirement = f"write_check.use names {config.extensions['write_check'][0].name!r}"
    for transport in config.transports:
        runs_in_node_process = bool(registry.transport(transport.name).load)
        if runs_in_node_process:
            return (
                f"{requirement}, but transport {transport.name!r} runs in the node's process, where write checks "
                "do not run; remove it from transport.use, or have it run in workers "
                "(`raftkv_server.frontend.in_workers`)"
            )

    engine_addresses = " and ".join(listener.bind for listener in _engine_listeners(config, registry))
    if not engine_addresses:
        return ""

    engine = f"consensus.{config.consensus.name}"
    return (
        f"{requirement}, but {engine} accepts unchecked writes at {engine_addresses}; "
        f"turn those listeners off in [{engine}]"
    )


def _check_exposure(config: Config, registry: Registry, where: Where, directory: Path) -> str:
    """Return one error message that lists every port that needs a credential but has none, or ""."""
    problems = [
        *_describe_open_raft_port(config, registry, where),
        *_describe_open_listeners(_listener_tables(config, registry), where, directory),
    ]
    if len(problems) < 2:
        return "".join(problems)

    has_cluster = config.node.bootstrap or config.node.join_addr or config.cluster.members
    if "replicated" in capabilities(config, registry) and not has_cluster:
        problems.append(_advise_bootstrap(config, where))
    return " ".join(f"({number}) {problem}." for number, problem in enumerate(problems, 1))


def _describe_open_raft_port(config: Config, registry: Registry, where: Where) -> Iterator[str]:
    """Yield a message with remedies if other machines can use the Raft port without a credential."""
    if not config.node.raft_insecure and _accepts_unauthenticated_peers(config, registry):
        secret = _spell_like("cluster.secret_file", "node.raft_bind", where)
        insecure = _spell_like("node.raft_insecure", "node.raft_bind", where)
        yield (
            f"node.raft_bind = {config.node.raft_bind}{where('node.raft_bind')} accepts peers from other machines "
            f"without a credential. Set {secret} (`raftkv config secret` creates one), "
            f"bind it to 127.0.0.1, or set {insecure} to true if the network is trusted"
        )


class _ListenerTable(NamedTuple):
    """The table of a transport or consensus engine, such as `transport.http`, and its listeners."""

    name: str
    settings: Mapping[str, Any]
    listeners: Sequence[Listener]

    def is_bypassed_by(self, other: _ListenerTable) -> bool:
        """Return whether an open listener of `other` would offer something that needs a credential here."""
        # An engine's ports only write keys, whereas a transport may also manage users and make backups.
        may_manage = other.name.startswith("transport.")
        comparable = [listener for listener in self.listeners if may_manage or listener.name != "management"]
        return other is not self and any(listener.asks_for_credential for listener in comparable)

    def option_of(self, listener: Listener, option: str) -> str:
        """Return the listener's own option, such as `management_insecure`, or else the general one, or else ""."""
        return next((name for name in (f"{listener.name}_{option}", option) if name in self.settings), "")


def _listener_tables(config: Config, registry: Registry) -> list[_ListenerTable]:
    """Return the tables of all transports and of the consensus engine."""
    transport_listeners = listeners(config, registry)
    tables = []
    for transport in config.transports:
        own_listeners = [listener for name, listener in transport_listeners if name == transport.name]
        tables.append(_ListenerTable(f"transport.{transport.name}", transport.settings, own_listeners))

    engine = config.consensus
    return [*tables, _ListenerTable(f"consensus.{engine.name}", engine.settings, _engine_listeners(config, registry))]


def _describe_open_listeners(tables: Sequence[_ListenerTable], where: Where, directory: Path) -> Iterator[str]:
    """Yield a message with remedies for each listener that needs a credential, but neither has one nor is `insecure`.

    A listener needs a credential if other machines can reach it, or if it would bypass another table's credential.
    """
    for table in tables:
        bypassed = next((other for other in tables if other.is_bypassed_by(table)), None)
        for listener in table.listeners:
            if listener.asks_for_credential or listener.insecure:
                continue

            if bypassed:
                problem = f"gives every client admin access, although {bypassed.name} requires a credential"
                last_resort = "turn it off"
            elif not Address.parse(listener.bind).is_loopback:
                problem = "accepts clients from other machines without a credential"
                last_resort = "bind it to 127.0.0.1"
            else:
                continue

            remedies = [*_listener_remedies(table, listener, bypassed, where, directory), last_resort]
            yield f"{table.name} listener {listener.name!r} on {listener.bind} {problem}: {', or '.join(remedies)}"


def _listener_remedies(
    table: _ListenerTable, listener: Listener, bypassed: _ListenerTable | None, where: Where, directory: Path
) -> Iterator[str]:
    """Yield the settings that would let an open listener start, as far as its plugin has them.

    If the environment configures the listener, as in a container, they are environment variables too.
    """
    uses_environment = _is_from_environment(f"{table.name}.{table.option_of(listener, 'bind')}", where)

    def advise(option: str, value: str | bool) -> str:
        if uses_environment:
            text = value if isinstance(value, str) else json.dumps(value)
            return f"set {variable((*table.name.split('.'), option))}={text}"
        return f"add `{option} = {json.dumps(value, ensure_ascii=False)}` to [{table.name}]"

    if option := table.option_of(listener, "token_file"):
        existing_file = Path(bypassed.settings.get("token_file") or "") if bypassed else Path()
        if not existing_file.name:
            yield f"write a token into a file `tokens` and {advise(option, 'tokens')}"
        elif existing_file.is_relative_to(directory) and not uses_environment:
            # `raftkv deploy` checks a copy of the files, whose absolute path the node must not use.
            yield advise(option, str(existing_file.relative_to(directory)))
        else:
            yield advise(option, str(existing_file))

    if option := table.option_of(listener, "insecure"):
        yield f"{advise(option, value=True)} if you trust everybody who can connect"


def _advise_bootstrap(config: Config, where: Where) -> str:
    """Return advice on starting a cluster, for a node that is configured neither to start nor to join one."""
    bootstrap = _spell_like("node.bootstrap", "node.raft_bind", where)
    advice = f"A new node waits until a member adds it; to bootstrap a cluster, set {bootstrap} to true"
    if _advertises_wildcard(config):
        advertise = _spell_like("node.raft_advertise", "node.raft_bind", where)
        advice += f", and {advertise} to an address that other nodes can reach"
    return advice


def _spell_like(key: str, other_key: str, where: Where) -> str:
    """Return `key`, or its environment variable if the environment set `other_key`."""
    return variable(tuple(key.split("."))) if _is_from_environment(other_key, where) else key


def _is_from_environment(key: str, where: Where) -> bool:
    return where(key).startswith(" (environment ")


def _advertises_wildcard(config: Config) -> bool:
    """Return whether this node would advertise a wildcard address, such as 0.0.0.0, to its peers."""
    return Address.parse(config.node.raft_advertise or config.node.raft_bind).is_wildcard


def _warn_of_unused_sign_in(config: Config, registry: Registry) -> Iterator[str]:
    """Yield a warning if a sign-in is configured, but no listener for clients requires a login."""
    if "sign_in" not in config.extensions:
        return
    client_listeners = [
        listener for _transport, listener in listeners(config, registry) if listener.name != "management"
    ]
    if client_listeners and not any(listener.asks_for_credential for listener in client_listeners):
        yield 'sign_in.use has no effect: EVERYBODY has admin access; set access = "names" for each transport'


def config_warnings(config: Config, registry: Registry) -> Iterator[str]:
    """Yield a warning for each risky setting in a valid configuration."""
    yield from _warn_of_unused_sign_in(config, registry)
    for listener in insecure_listeners(config, registry):
        yield f"listener {listener} is open to the network without a credential (insecure = true)"
    if "replicated" in capabilities(config, registry):
        yield from _warn_of_wildcard_addresses(config)
    if not config.log.sync:
        yield "log.sync = false: a power loss loses the newest acknowledged writes"


def _warn_of_wildcard_addresses(config: Config) -> Iterator[str]:
    """Yield a warning for each member that its peers would have to reach at an address such as 0.0.0.0."""
    node = config.node
    members = config.cluster.members
    advertises_own_address = node.join_addr or node.id not in members
    if advertises_own_address and _advertises_wildcard(config):
        address = node.raft_advertise or node.raft_bind
        yield f"other members cannot connect to {address}; set node.raft_advertise to an address that they can reach"
    for member, address in members.items():
        if Address.parse(address).is_wildcard:
            yield f"other members cannot connect to {address}; give {member} a reachable address in cluster.members"


def config_finding(warning: str) -> Finding:
    """Convert a configuration warning to a `Finding` for `raftkv doctor`."""
    remedy = "Correct it on that machine, and check the result there"
    return Finding("configuration", "warning", warning, remedy, "raftkv config check FILE", listed_in="warnings")


def _format_address(address: Address) -> str:
    return address.host if address.port == -1 else f"{address.host or '*'}:{address.port}"
