"""The two values that each option takes in generated configurations, or the reason why it is not varied.

The options and their bounds come from the settings' schemas. A new option belongs into one of the tables here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.config.json_schema import config_schema
from raftkv_core.registry import Registry

KIB, MIB = 1 << 10, 1 << 20
BOUND = None
"""In `NARROWED`, the schema's own bound."""


def names(table: str, keys: str) -> list[str]:
    return [f"{table}.{key}" for key in keys.split()]


def both(first: str, second: str, keys: str) -> list[str]:
    return names(first, keys) + names(second, keys)


AT_BOUNDS = [
    *names("cluster.settings", "history_revisions history_bytes dedupe_outcome_bytes"),
    *names("node", "self_repair auto_transfer leader_priority"),
    *names("log", "sync"),
    *names("limits", "queue_commands queue_bytes commit_delay_ms buffer_bytes space_low_bytes"),
    *names("security", "cut_off_s certificate_notice_s"),
    *names("logging", "slow_request_s"),
    *names("storage.lmdb", "metasync max_readers engine"),
    *both("consensus.pysyncobj", "consensus.sidecar", "tls_accept_clear_text"),
    *names("consensus.pysyncobj", "clock_drift_percent send_buffer_bytes catch_up_rate_bytes"),
    *names("consensus.sidecar", "keep_bytes cache_bytes tcp log_level"),
    *both("transport.http", "transport.etcd", "bodies_bytes_max answers_bytes_max"),
    *names("transport.http", "headers_max body_bytes_max page_rows_max page_bytes_max access_log header_bytes_max"),
    *names("transport.etcd", "watches_max txn_operations_max"),
    *names("sign_in.jwt", "exchange_s refresh_s"),
]
"""Options that take their lowest and their highest value. Without an upper bound, the default stands for it."""

NARROWED: Mapping[str, Mapping[str, tuple[Any, Any]]] = {
    "a shorter time fails on a slow machine": {
        "cluster.settings.dedupe_ttl_ms": (60_000, BOUND),
        "log.stall_s": (60, 86_400),
        "limits.request_timeout_s": (1, 86_400),
        "consensus.sidecar.disk_timeout_ms": (30_000, BOUND),
        "consensus.sidecar.node_timeout_ms": (61_000, BOUND),
        "consensus.sidecar.peer_timeout_ms": (3_000, BOUND),
        **dict.fromkeys(both("transport.http", "transport.etcd", "write_timeout_s"), (10, BOUND)),
        **dict.fromkeys(names("transport.http", "header_timeout_s body_timeout_s"), (10, BOUND)),
        "transport.etcd.request_timeout_s": (10, BOUND),
        "transport.etcd.graceful_timeout_s": (5, BOUND),
    },
    "the test cannot wait for the longest time": {
        "cluster.settings.tick_ms": (BOUND, 3_000),
        "service.backup.interval_s": (0.1, 2),
        "service.backup.late_after_s": (3, BOUND),
    },
    "these times must keep their order, and allow an election within the test's patience": {
        "consensus.pysyncobj.heartbeat_ms": (10, 250),
        "consensus.pysyncobj.election_min_ms": (1_000, 2_000),
        "consensus.pysyncobj.election_max_ms": (2_200, 4_000),
        "consensus.sidecar.heartbeat_timeout_ms": (1_000, 2_000),
        "consensus.sidecar.election_timeout_ms": (2_000, 3_000),
        "consensus.sidecar.leader_lease_timeout_ms": (BOUND, 1_000),
        "consensus.sidecar.commit_timeout_ms": (1, 250),
        "consensus.sidecar.node_patience_ms": (3_000, 60_000),
        "transport.http.keepalive_s": (0.5, 15),
        "transport.http.graceful_timeout_s": (16, BOUND),
    },
    "any time above zero is valid": {
        "limits.pin_max_s": (0.01, BOUND),
        "transport.http.heartbeat_s": (0.2, BOUND),
        "transport.etcd.keepalive_s": (1, BOUND),
        "transport.etcd.progress_s": (0.2, BOUND),
        "service.backup.full_interval_s": (2, BOUND),
    },
    "the lower bound selects a default or turns the feature off, so a small value replaces a bound": {
        "node.hang_timeout_s": (BOUND, 30),
        "log.keep_entries": (0, BOUND),
        "log.keep_bytes": (0, BOUND),
        "security.audit_bytes_max": (4 * KIB, BOUND),
        "storage.lmdb.size_max": (BOUND, 200 * MIB),
        "consensus.sidecar.keep_entries": (1, BOUND),
        "consensus.sidecar.max_append_entries": (1, BOUND),
        **dict.fromkeys(both("transport.http", "transport.etcd", "connections_max"), (20, BOUND)),
    },
    "the highest value takes too much of the machine": {
        "log.segment_bytes": (BOUND, 64 * MIB),
        "storage.lmdb.map_size": (BOUND, 1 << 40),
        "storage.lmdb.reserve_bytes": (BOUND, 32 * MIB),
        "consensus.sidecar.log_segment_bytes": (BOUND, 64 * MIB),
        **dict.fromkeys(both("transport.http", "transport.etcd", "workers"), (1, 2)),
    },
    "below this, the limit rightly refuses the test's requests": {
        "limits.value_bytes": (256, BOUND),
        "cluster.settings.dedupe_keys": (1_000, BOUND),
        "cluster.settings.dedupe_bytes": (MIB, BOUND),
        "transport.etcd.streams_max": (2, BOUND),
    },
}
"""Numeric options whose values differ from their bounds, by the reason."""

CHOSEN: Mapping[str, tuple[Any, Any]] = {
    "cluster.name": ("raftkv", "prod.eu-1 é"),
    "node.zone": ("", "rack é"),
    "security.audit_prefixes": ((), ("",)),
    "security.audit_admin_name": ("", "operator"),
    "logging.format": ("console", "json"),
    "logging.level": ("debug", "error"),
    "transport.http.hosts": ((), ("kv.example.org",)),
    "transport.http.trusted_proxies": ((), ("127.0.0.0/8",)),
    "service.backup.keep": ("all for 1 hour", "all for 2 days, monthly for a year"),
    "sign_in.jwt.algorithms": (("RS256",), ("ES256", "RS256")),
    "sign_in.jwt.person_claim": ("sub", "email"),
    "write_check.use": ((), ("schema",)),
    "middleware.use": ((), ("opentelemetry",)),
}
"""Options whose schemas have no bounds."""

SET_BY_SHAPE = [
    *("storage.use", "consensus.use", "transport.use", "service.use", "sign_in.use", "log.unsafe"),
    *names("cluster", "members secret_file"),
    *names("node", "id data_dir bootstrap raft_bind join_addr join_as_observer join_token_file join_ca_file"),
    *names("security", "audit_file"),
    *both("consensus.pysyncobj", "consensus.sidecar", "tls_certificate_file tls_key_file tls_authority_file"),
    *names("consensus.sidecar", "node_bind sidecar_bind token_file"),
    *both("transport.http", "transport.etcd", "bind access token_file tls_cert_file tls_key_file"),
    *names("transport.http", "management_bind"),
    *names("service.backup", "target recipients"),
    *names("sign_in.jwt", "issuer audience names jwks_url"),
]
"""Addresses, files and plugins, which `cluster.py` derives from a configuration's shape."""

EXCLUDED: Mapping[str, list[str]] = {
    "it has one valid value": ["cluster.settings.format"],
    "it matters only beyond loopback, or if only some listeners need a credential": [
        *names("node", "raft_advertise raft_insecure"),
        *both("transport.http", "transport.etcd", "insecure advertise"),
        "transport.http.management_insecure",
    ],
    "it names code to load": [
        "plugins.files",
        "plugins.disabled",
        "transport.http.gunicorn_config_file",
        "consensus.sidecar.program_file",
    ],
    "it is part of a procedure with tests of its own in tests/integration": [
        *names("cluster", "id previous_secret_file"),
        "node.auto_join",
    ],
    "it only names further credentials, or where to find them; its plugin's tests vary it": [
        "node.join_cert_file",
        "transport.http.join_token_file",
        *both("transport.http", "transport.etcd", "tls_client_ca_file"),
        "service.backup.credentials_file",
        *names("sign_in.jwt", "match claim keys_file jwks_ca_file jwks_token_file issuers"),
    ],
}
"""Options that keep their defaults, by the reason."""

FIXED_AT_BOOTSTRAP = ("cluster.", "storage.lmdb.engine")
"""Prefixes of the options that an existing node cannot change."""


@cache
def schemas() -> dict[str, dict[str, Any]]:
    """Return the JSON Schema of each option of RaftKV and its own plugins, by dotted name."""
    registry = Registry.discover([])
    foreign = tuple(f"{row.kind}.{row.name}." for row in registry.rows if row.distribution != "raftkv")
    found = {name: schema for name, schema in _leaves(config_schema(registry), "") if not name.startswith(foreign)}

    del found["cluster.settings"]
    for name, setting in SETTINGS.items():
        found[f"cluster.settings.{name}"] = {"type": "integer", **setting._asdict()}
    return found


def _leaves(schema: dict[str, Any], name: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Of several spellings, such as a number or "16MiB", the first is the canonical one."""
    schema = schema | schema.get("anyOf", [{}])[0]
    if "properties" not in schema:
        yield name, schema
    for key, inner in schema.get("properties", {}).items():
        yield from _leaves(inner, f"{name}.{key}".lstrip("."))


def listed_names() -> list[str]:
    """Return the names in all tables, with any duplicates."""
    narrowed = [name for group in NARROWED.values() for name in group]
    excluded = [name for group in EXCLUDED.values() for name in group]
    return [*AT_BOUNDS, *narrowed, *CHOSEN, *SET_BY_SHAPE, *excluded]


@cache
def varied_values() -> dict[str, tuple[Any, Any]]:
    """Return the two values of each option that is varied by itself."""
    values = {name: _bounds(name) for name in AT_BOUNDS}
    for group in NARROWED.values():
        for name, (low, high) in group.items():
            lowest, highest = _bounds(name)
            values[name] = (lowest if low is BOUND else low, highest if high is BOUND else high)
    return values | dict(CHOSEN)


def _bounds(name: str) -> tuple[Any, Any]:
    schema = schemas()[name]
    if "enum" in schema:
        return schema["enum"][0], schema["enum"][1]
    if schema["type"] == "boolean":
        return False, True
    return schema.get("minimum"), schema.get("maximum", schema["default"])
