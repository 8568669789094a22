"""Configurations that would break a guarantee are refused, each with a remedy."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftkv_core.addresses import Address
from raftkv_core.config import Resolution, load_config
from raftkv_core.config.checks import capabilities, check_machine, config_warnings, insecure_listeners, listeners
from raftkv_core.errors import ConfigError
from raftkv_core.hookspecs import ConsensusPlugin, Listener, TransportPlugin
from raftkv_core.registry import Registry
from raftkv_testing.registry import registry_of
from tests.core.config.resolving import RAFT, refusal, registry, resolve
from tests.support.options import section

MEMBERS = "cluster.members = { node1 = '127.0.0.1:8088', node2 = '127.0.0.1:8089' }\n"


def test_multiple_members_require_a_replicating_consensus_engine(tmp_path: Path) -> None:
    """Three nodes on solo would be three stores that do not know of each other."""
    assert refusal(tmp_path, MEMBERS) == (
        "cluster.members (FILE:1) names 2 members, but consensus 'solo' does not replicate; choose an engine that "
        "does (`raftkv plugins`), or list one member"
    )
    assert len(resolve(tmp_path, MEMBERS + RAFT).config.cluster.members) == 2
    assert resolve(tmp_path, "cluster.members = { node1 = '127.0.0.1:1' }").config.cluster.members


def test_join_addr_is_rejected_for_the_solo_engine(tmp_path: Path) -> None:
    """JOIN_ADDR would be ignored, and the node would be alone."""
    assert "consensus 'solo' does not replicate, so the node cannot" in refusal(tmp_path, "node.join_addr = 'a:6000'")


AUTO_JOIN = "node.auto_join = true\nnode.join_addr = 'a:6000, b:6000'\ncluster.secret_file = 's'\n"


@pytest.mark.parametrize(
    ("old", "new", "fault"),
    [
        ("", "node.id = 'node1'\n", "remove node.id"),
        ("", "node.bootstrap = true\n", "run `raftkv begin`"),
        ("", "node.raft_bind = '0.0.0.0:8088'\n", "needs node.raft_advertise"),
        ("'a:6000, b:6000'", "''", "needs node.join_addr"),
        ("b:6000", "b", "expected host:port"),
        ("'s'", "''", "needs cluster.secret_file"),
    ],
)
def test_auto_join_refuses_unsafe_options(tmp_path: Path, old: str, new: str, fault: str) -> None:
    """Each refusal names the option to change."""
    assert fault in refusal(tmp_path, RAFT + AUTO_JOIN.replace(old, new, 1))


def test_auto_join_reads_the_node_id_from_the_data_directory_or_generates_one(tmp_path: Path) -> None:
    """An empty directory gets a new one each time, named after the host."""
    text = RAFT + AUTO_JOIN + "node.raft_advertise = 'store-0.members:8088'\n"
    first, second = (resolve(tmp_path, text).config.node for _ in range(2))
    assert re.fullmatch("store-0-[0-9a-f]{8}", first.id)
    assert first.id != second.id
    Path(first.data_dir).mkdir()
    Path(first.data_dir, "identity.json").write_text('{"format": 1, "node_id": "node7"}')
    assert resolve(tmp_path, text).config.node.id == "node7"


def test_bootstrap_and_join_exclude_each_other(tmp_path: Path) -> None:
    """Both at once is a mistake that would make two clusters."""
    text = RAFT + "node.bootstrap = true\nnode.join_addr = 'a:6000'"
    assert refusal(tmp_path, text) == (
        "node.bootstrap (FILE:2) starts a new cluster and node.join_addr (FILE:3) joins an existing one; "
        "set only one of them"
    )


def test_node_must_be_in_the_member_list(tmp_path: Path) -> None:
    """A node that is not listed would wait forever."""
    text = MEMBERS + RAFT + "node.id = 'node3'"
    said = refusal(tmp_path, text)
    assert "node.id = 'node3' (FILE:3) is not in cluster.members (FILE:1): node1, node2." in said
    assert "a member already, add it with its address" in said
    assert said.endswith("leave cluster.members out")
    assert resolve(tmp_path, text + "\nnode.join_addr = 'a:6000'")


def test_member_addresses_must_be_unique(tmp_path: Path) -> None:
    """Two members at one address are one typing error."""
    text = RAFT + "cluster.members = { node1 = 'a:1', node2 = 'a:1' }"
    assert "node1 and node2 have the same address, a:1" in refusal(tmp_path, text)


def test_disabling_log_sync_in_a_cluster_requires_unsafe(tmp_path: Path) -> None:
    """Without the sync a majority may forget its promises, so turning it off needs `log.unsafe`."""
    text = MEMBERS + RAFT + "log.sync = false\n"
    assert "log.sync = false (FILE:3) in a cluster: a power loss could undo" in refusal(tmp_path, text)
    assert "log.sync = false" in refusal(tmp_path, RAFT + "node.join_addr = 'a:6000'\nlog.sync = false\n")
    assert resolve(tmp_path, text + "log.unsafe = true").warnings == [
        "log.sync = false: a power loss loses the newest acknowledged writes"
    ]
    assert resolve(tmp_path, "log.sync = false").config.log.sync is False


@pytest.mark.parametrize("key", ["node.raft_bind", "node.raft_advertise", "node.join_addr"])
@pytest.mark.parametrize("value", ["localhost", "a:b", "a:70000", "::1:80", "unix:/x", "a b:1"])
def test_addresses_are_validated_at_start(key: str, value: str, tmp_path: Path) -> None:
    """A bad address is refused at start, not at the first connection."""
    assert refusal(tmp_path, f"{RAFT}{key} = '{value}'").startswith(f"{key} (FILE:2): expected host:port")


def test_member_addresses_are_validated(tmp_path: Path) -> None:
    """Every member checks the addresses of all members."""
    text = RAFT + "cluster.members = { node1 = 'nowhere' }"
    assert refusal(tmp_path, text).startswith("cluster.members.node1 (FILE:2): expected host:port")


def test_initial_replicated_settings_are_validated(tmp_path: Path) -> None:
    """They would fail in the log of every node."""
    assert "there is no setting 'history'" in refusal(tmp_path, "cluster.settings.history = 1")
    assert "tick_ms must be an integer from 100" in refusal(tmp_path, "cluster.settings.tick_ms = 1")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("127.0.0.1:80", "127.0.0.1:80"),
        ("0.0.0.0:80", "127.0.0.1:80"),
        (":80", "[::1]:80"),
        ("localhost:80", "127.0.0.1:80"),
        ("[::]:80", "10.0.0.1:80"),
        ("unix:/run/a", "unix:/run/a"),
        ("Host:80", "host:80"),
    ],
)
def test_two_listeners_cannot_share_a_port(one: str, other: str, tmp_path: Path) -> None:
    """The second one would fail, minutes after the first began to serve."""
    bound = [Listener("main", one, insecure=True), Listener("management", other, insecure=True)]
    assert "transport.http listener 'main' and transport.http listener 'management' both bind" in refusal(
        tmp_path, "", bound
    )


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("127.0.0.1:80", "127.0.0.1:81"),
        ("127.0.0.1:80", "127.0.0.2:80"),
        ("127.0.0.1:0", "127.0.0.1:0"),
        ("unix:/run/a", "unix:/run/b"),
        ("unix:/run/a", "127.0.0.1:80"),
    ],
)
def test_distinct_listener_addresses_do_not_conflict(one: str, other: str, tmp_path: Path) -> None:
    """Different ports, different addresses and system-chosen ports do not conflict."""
    assert resolve(tmp_path, "", [Listener("main", one), Listener("management", other)]).warnings == []


def test_member_ids_are_validated(tmp_path: Path) -> None:
    """A node of that name would be refused by its own file."""
    assert "cluster.members (FILE:1): 'a b' is not a valid node id" in refusal(
        tmp_path, "cluster.members = { 'a b' = '127.0.0.1:1' }"
    )


def test_raft_port_conflicts_only_if_the_engine_binds_it(tmp_path: Path) -> None:
    """A replicated engine listens there; solo does not."""
    bound = [Listener("main", "127.0.0.1:8088")]
    assert "node.raft_bind and transport.http listener 'main' both bind 127.0.0.1:8088" in refusal(
        tmp_path, RAFT, bound
    )
    assert resolve(tmp_path, "", bound)


def test_malformed_address_is_refused(tmp_path: Path) -> None:
    """An empty address is refused too."""
    said = refusal(tmp_path, "", [Listener("main", "")])
    assert "transport.http listener 'main': expected host:port with a port from 0 to 65535, not ''" in said


def test_error_suggests_only_options_that_the_transport_has(tmp_path: Path) -> None:
    """This transport has no option to set, so the error suggests none."""
    said = refusal(tmp_path, "", [Listener("main", "0.0.0.0:80")])
    assert said.endswith("without a credential: bind it to 127.0.0.1")


@pytest.mark.parametrize("bind", ["0.0.0.0:80", ":80", "10.0.0.1:80", "[::]:80", "example.org:80"])
def test_non_loopback_listener_needs_a_credential(bind: str, tmp_path: Path) -> None:
    """The exception is a network declared as trusted, which causes a warning at every start."""
    assert "accepts clients from other machines without a credential" in refusal(
        tmp_path, "", [Listener("main", bind)]
    )
    assert resolve(tmp_path, "", [Listener("main", bind, protected=True)]).warnings == []
    assert resolve(tmp_path, "", [Listener("main", bind, insecure=True)]).warnings == [
        f"listener http.main ({bind}) is open to the network without a credential (insecure = true)"
    ]


@pytest.mark.parametrize("bind", ["127.0.0.1:80", "localhost:80", "[::1]:80", "127.9.9.9:80", "unix:/run/x"])
def test_loopback_needs_no_credential(bind: str, tmp_path: Path) -> None:
    """A listener that only this machine can reach is open by default."""
    resolution = resolve(tmp_path, "", [Listener("main", bind)])
    assert resolution.warnings == []
    assert insecure_listeners(resolution.config, registry(Listener("main", bind))) == []


def test_non_loopback_raft_port_needs_a_secret(tmp_path: Path) -> None:
    """Anyone who reached the port could join and take all data. So every engine needs the secret, unless the
    configuration allows open access. Solo does not listen.
    """
    beyond = "node.raft_bind = '10.0.0.1:8088'\n"
    assert refusal(tmp_path, RAFT + beyond) == (
        "node.raft_bind = 10.0.0.1:8088 (FILE:2) accepts peers from other machines without a credential. "
        "Set cluster.secret_file (`raftkv config secret` creates one), bind it to 127.0.0.1, or set "
        "node.raft_insecure to true if the network is trusted"
    )
    assert resolve(tmp_path, RAFT + beyond + "cluster.secret_file = 'secret'").warnings == []
    assert resolve(tmp_path, beyond).warnings == []
    trusted = resolve(tmp_path, RAFT + beyond + "node.raft_insecure = true")
    assert trusted.warnings == [
        "listener raft (10.0.0.1:8088) is open to the network without a credential (insecure = true)"
    ]
    assert insecure_listeners(trusted.config, registry()) == ["raft (10.0.0.1:8088)"]


def test_cluster_secret_is_not_required_if_the_engine_authenticates_its_peers() -> None:
    """An engine whose peers prove who they are in another way says so."""
    raft = ConsensusPlugin("raft", "a:B", lambda _: frozenset({"replicated"}), protected=lambda _settings: True)
    options = {"consensus.use": "raft", "node.raft_bind": "10.0.0.1:8088", "storage.use": "memory"}
    assert load_config(None, environ={}, options=options, registry=registry_of(raft)).warnings == []


HTTP_TOKEN, ETCD_TOKEN = {"transport.http.token_file": "tokens"}, {"transport.etcd.token_file": "tokens"}
ETCD_TLS = {"transport.etcd.tls_cert_file": "cert", "transport.etcd.tls_key_file": "key"}
ETCD_CERTIFICATES = {**ETCD_TLS, "transport.etcd.tls_client_ca_file": "ca"}
TCP = {"consensus.use": "sidecar", "consensus.sidecar.tcp": True}


@pytest.mark.sidecar
@pytest.mark.parametrize(
    ("options", "open_tables"),
    [
        (HTTP_TOKEN | {"transport.etcd.access": "names"}, []),
        (HTTP_TOKEN | ETCD_TLS, ["transport.etcd"]),
        (HTTP_TOKEN | ETCD_CERTIFICATES, []),
        (ETCD_CERTIFICATES, ["transport.http", "transport.http"]),
        ({"transport.http.join_token_file": "tokens", "transport.use": ["http"]}, []),
        ({"transport.http.join_token_file": "tokens"}, ["transport.etcd"]),
        (TCP | {"transport.http.join_token_file": "tokens", "transport.use": ["http"]}, []),
        (ETCD_TOKEN | {"transport.http.join_token_file": "tokens"}, ["transport.http"]),
        (HTTP_TOKEN | TCP, ["transport.etcd", "consensus.sidecar", "consensus.sidecar"]),
        (HTTP_TOKEN | ETCD_TOKEN | TCP | {"consensus.sidecar.token_file": "tokens"}, []),
    ],
)
def test_error_names_every_listener_that_would_bypass_a_credential(
    options: Mapping[str, Any], open_tables: list[str]
) -> None:
    """The kinds of credentials may differ between the transports."""
    options = {"transport.use": ["http", "etcd"], **options}
    said = ""
    try:
        load_config(None, environ={}, options=options, registry=Registry.discover([]))
    except ConfigError as error:
        said = str(error)
    assert re.findall(r"(\S+) listener \S+ on \S+ gives every client admin access", said) == open_tables
    assert bool(said) == bool(open_tables)


def test_error_has_the_lines_that_let_an_open_listener_start(tmp_path: Path) -> None:
    """The token file is spelled as in the configuration, and as a variable if the environment sets the address."""
    path = tmp_path / "raftkv.toml"
    text = "transport.use = ['http', 'etcd']\ntransport.http.token_file = 'secrets/tokens'\n"
    path.write_text(text)
    known = Registry.discover([])
    with pytest.raises(ConfigError) as refused:
        load_config(path, environ={}, registry=known)
    assert str(refused.value) == (
        "transport.etcd listener 'etcd' on 127.0.0.1:2379 gives every client admin access, although transport.http "
        'requires a credential: add `token_file = "secrets/tokens"` to [transport.etcd], or add `insecure = true` to '
        "[transport.etcd] if you trust everybody who can connect, or turn it off"
    )
    with pytest.raises(
        ConfigError, match=f"set RAFTKV_TRANSPORT__ETCD__TOKEN_FILE={tmp_path}/secrets/tokens, or set"
    ):
        load_config(path, environ={"RAFTKV_TRANSPORT__ETCD__BIND": "127.0.0.1:2379"}, registry=known)

    for line in re.findall("`(.*?)`", str(refused.value)):
        path.write_text(f"{text}transport.etcd.{line}")
        assert load_config(path, environ={}, registry=known).warnings == []


def test_open_listener_of_a_third_party_transport_may_not_bypass_a_credential() -> None:
    """A plugin need not have `access` or `token_file`."""

    def transport(name: str, bind: str, *, protected: bool) -> TransportPlugin:
        return TransportPlugin(
            name, command=lambda _: ["true"], listeners=lambda _: [Listener("main", bind, protected)]
        )

    known = registry_of(transport("a", "127.0.0.1:1", protected=True), transport("b", "127.0.0.1:2", protected=False))
    options = {"transport.use": ["a", "b"], "storage.use": "memory"}
    with pytest.raises(
        ConfigError, match=r"^transport\.b .* although transport\.a requires a credential: turn it off$"
    ):
        load_config(None, environ={}, options=options, registry=known)


@pytest.mark.parametrize(
    ("described", "options", "starts"),
    [
        ({}, {}, True),
        ({}, {"tls_cert_file": "cert"}, False),
        ({}, {"tls_cert_file": "cert", "token_file": "tokens"}, True),
        ({"is_encrypted": True}, {}, False),
        ({"asks_for_credential": False}, {}, False),
        ({"asks_for_credential": True}, {"tls_cert_file": "cert"}, True),
        ({"protected": False}, {"token_file": "tokens"}, False),
    ],
)
def test_plugin_that_calls_tls_alone_protected_is_refused_beyond_loopback(
    described: Mapping[str, Any], options: Mapping[str, str], starts: bool
) -> None:
    """What counts is whether the listener asks for a credential."""

    class Settings(msgspec.Struct, forbid_unknown_fields=True):
        token_file: str = ""
        tls_cert_file: str = ""

    listener = Listener("main", "0.0.0.0:1", **{"protected": True, **described})
    known = registry_of(TransportPlugin("own", Settings, lambda _: ["true"], listeners=lambda _: [listener]))
    chosen = {"transport.use": ["own"], "storage.use": "memory", **section("transport.own", **options)}
    with nullcontext() if starts else pytest.raises(ConfigError, match="without a credential"):
        load_config(None, environ={}, options=chosen, registry=known)


def test_insecure_listeners_are_listed_with_their_addresses() -> None:
    """The status shows them."""
    bound = (Listener("main", "0.0.0.0:80", insecure=True), Listener("admin", "127.0.0.1:81"))
    config = load_config(None, environ={}, options={}, registry=registry(*bound)).config
    assert insecure_listeners(config, registry(*bound)) == ["http.main (0.0.0.0:80)"]
    assert [name for name, _listener in listeners(config, registry(*bound))] == ["http", "http"]


@pytest.mark.parametrize(
    ("options", "delivered"),
    [
        ({}, {"durable", "shared_readers", "linearizable_reads", "lease_reads", "simulatable"}),
        ({"log.sync": False}, {"shared_readers", "linearizable_reads", "lease_reads", "simulatable"}),
        ({"storage.use": "memory"}, {"linearizable_reads", "lease_reads", "simulatable"}),
        ({"consensus.use": "raft"}, {"durable", "shared_readers", "replicated", "membership"}),
    ],
)
def test_node_capabilities_reflect_both_the_storage_and_the_log_settings(
    options: Mapping[str, Any], delivered: set[str]
) -> None:
    """A durable storage gives no durability if the log does not sync."""
    known = registry()
    config = load_config(None, environ={}, options=options, registry=known).config
    assert capabilities(config, known) == delivered


def test_address_is_parsed_and_formatted() -> None:
    """IPv6 addresses have brackets, in input and output."""
    assert Address.parse("[::1]:80") == ("::1", 80)
    assert Address.parse("example.org:80") == ("example.org", 80)
    assert Address.parse("unix:/run/x").is_loopback


def test_join_without_an_advertised_address_is_refused(tmp_path: Path) -> None:
    """Members would refuse it, again and again, and only then say why."""
    joining = RAFT + "[node]\njoin_addr = '10.0.0.1:6000'\nraft_insecure = true\nraft_bind = '0.0.0.0:8088'\n"
    assert any(
        "cannot connect to 0.0.0.0:8088; set node.raft_adv" in each for each in resolve(tmp_path, joining).warnings
    )
    joining += "raft_advertise = '10.0.0.4:8088'\n"
    assert not any("cannot connect" in each for each in resolve(tmp_path, joining).warnings)


def test_config_check_reports_a_missing_engine_binary_without_building_it(tmp_path: Path) -> None:
    """An engine that can build its program does so before a node starts; a check only reports that it is missing."""
    program = tmp_path / "program"

    def check(_settings: Any) -> None:
        if not program.exists():
            raise ConfigError("the program is not there")

    engine = ConsensusPlugin(
        "raft", "a:B", lambda _settings: frozenset(), check=check, prepare=lambda _settings: program.touch()
    )
    known = registry_of(engine)
    config = load_config(
        None, environ={}, options={"consensus.use": "raft", "transport.use": []}, registry=known
    ).config
    with pytest.raises(ConfigError, match="the program is not there"):
        check_machine(config, known, prepare=False)
    check_machine(config, known, prepare=True)
    assert program.exists()


@pytest.mark.parametrize("bind", ["0.0.0.0:8088", "[::]:8088", ":8088"])
def test_bootstrap_without_an_advertised_address_causes_a_warning(bind: str, tmp_path: Path) -> None:
    """It would record the wildcard, at which later members reach themselves."""
    founding = RAFT + f"cluster.secret_file = 's'\nnode.bootstrap = true\nnode.raft_bind = '{bind}'\n"
    assert resolve(tmp_path, founding).warnings == [
        f"other members cannot connect to {bind}; set node.raft_advertise to an address that they can reach"
    ]
    assert resolve(tmp_path, founding + "node.raft_advertise = 'node1:8088'").warnings == []
    assert resolve(tmp_path, founding + "cluster.members = { node1 = 'node1:8088' }").warnings == []
    assert resolve(tmp_path, founding + f"cluster.members = {{ node1 = '{bind}' }}").warnings == [
        f"other members cannot connect to {bind}; give node1 a reachable address in cluster.members"
    ]


def test_one_error_lists_all_variables_that_a_container_lacks() -> None:
    """A start with only the image's variables fails, and setting the variables that it names fixes the next one."""
    image = {
        "RAFTKV_NODE__RAFT_BIND": "0.0.0.0:8088",
        "RAFTKV_CONSENSUS__USE": "pysyncobj",
        "RAFTKV_TRANSPORT__HTTP__BIND": "0.0.0.0:8080",
        "RAFTKV_TRANSPORT__HTTP__MANAGEMENT_BIND": "0.0.0.0:6000",
    }
    with pytest.raises(ConfigError) as caught:
        load_config(None, environ=image, registry=Registry.discover())
    switches = dict.fromkeys(re.findall(r"(RAFTKV_\w+)(?: to |=)true", str(caught.value)), "true")
    assert load_config(None, environ={**image, **switches}, registry=Registry.discover()).config.node.bootstrap
    for other in ("CLUSTER__SECRET_FILE", "TRANSPORT__HTTP__TOKEN_FILE", "NODE__RAFT_ADVERTISE"):
        assert f"RAFTKV_{other}" in str(caught.value)


@pytest.mark.sidecar
def test_sidecar_ports_are_checked_for_authentication_and_conflicts() -> None:
    """The ports must neither bypass user authentication nor conflict with another listener."""

    def load(**more: str) -> Resolution:
        environ = {f"RAFTKV_{key}": value for key, value in more.items()}
        options = {"consensus.use": "sidecar", "consensus.sidecar.tcp": True}
        return load_config(None, environ=environ, options=options, registry=Registry.discover())

    assert load().warnings == []
    with pytest.raises(ConfigError, match=r"set consensus\.sidecar\.token_file"):
        load(TRANSPORT__HTTP__ACCESS="names")
    assert load(TRANSPORT__HTTP__ACCESS="names", CONSENSUS__SIDECAR__TOKEN_FILE="tokens").warnings == []
    with pytest.raises(ConfigError, match="both bind"):
        load(TRANSPORT__HTTP__BIND="127.0.0.1:50051")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("cluster.previous_secret_file = 'good'", "is set without cluster.secret_file"),
        ("cluster.secret_file = 'good'\ncluster.previous_secret_file = 'lost'", "^cluster.previous_secret_file: "),
    ],
)
def test_previous_secret_file_is_refused_if_missing_or_set_without_secret_file(
    tmp_path: Path, text: str, said: str
) -> None:
    """Alone, it would look like a protection while everybody is let in."""
    (tmp_path / "good").write_text("a secret that is long enough")
    with pytest.raises(ConfigError, match=said):
        check_machine(resolve(tmp_path, RAFT + text).config, registry(), prepare=False)


@pytest.mark.parametrize("name", ["dedupe_keys", "dedupe_bytes"])
def test_idempotency_limit_of_zero_is_accepted_with_a_warning(tmp_path: Path, name: str) -> None:
    """The warning names the setting and its effect."""
    (warning,) = resolve(tmp_path, f"cluster.settings.{name} = 0").warnings
    assert warning.startswith(f"cluster.settings.{name} = 0 refuses every write with an idempotency key")
    assert resolve(tmp_path, f"cluster.settings.{name} = 1").warnings == []


def test_initial_settings_are_no_risk_of_a_running_node(tmp_path: Path) -> None:
    """Only the bootstrap reads them. A running node warns of the cluster's current settings instead."""
    config = resolve(tmp_path, "cluster.settings.dedupe_keys = 0").config
    assert list(config_warnings(config, registry())) == []
