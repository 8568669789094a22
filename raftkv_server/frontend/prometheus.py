"""A node's status as metrics for Prometheus, for every transport that serves `/metrics`.

content_type, body = encode_metrics([*own_families, *node_metrics(await store.status())])
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import DataStore

__all__ = ["encode_metrics", "node_metrics", "quota_metrics"]

QUOTAS_TIMEOUT_S: Final = 2.0
_INFO_FIELDS: Final = ("node_id", "cluster_id", "storage", "consensus", "version")


def encode_metrics(families: Iterable[Any], accept: str = "") -> tuple[str, bytes]:
    """Return the content type and the body for metric families of prometheus-client, in the format that the header
    `accept` prefers."""
    from prometheus_client.exposition import choose_encoder  # noqa: PLC0415 - most workers never export metrics

    try:
        encode, content_type = choose_encoder(accept)
    except (TypeError, ValueError):
        # The header has a version that is not a number.
        encode, content_type = choose_encoder("")
    return content_type, encode(SimpleNamespace(collect=lambda: families))


def node_metrics(status: Mapping[str, Any] | None) -> Iterator[Any]:
    """Yield every number in the node's status as a metric, and texts as labels of `raftkv_node_info`.

    `status` is None if the node process does not respond.
    """
    from prometheus_client.metrics_core import (  # noqa: PLC0415
        CounterMetricFamily,
        GaugeMetricFamily,
        InfoMetricFamily,
    )

    yield GaugeMetricFamily("raftkv_node_up", "Whether the node process responds", float(status is not None))
    if status is None:
        return

    texts = {name: value for name, value in status.items() if isinstance(value, str) and name in _INFO_FIELDS}
    yield InfoMetricFamily("raftkv_node", "Text fields of the node's status", value=texts)
    roles = GaugeMetricFamily("raftkv_node_role", "1 for the role that the node has", labels=["role"])
    roles.add_metric([str(status.get("role"))], 1)
    yield roles
    yield _findings_metric(status.get("findings", ()))
    # A non-voting observer that is partitioned would raise an alert for each voter.
    if status.get("role") != "observer":
        yield from _member_metrics(status.get("members", ()))

    yield from _limited_user_metrics(status.get("limited_names", ()))
    for path, number in _numbers(status):
        family_class = CounterMetricFamily if path.endswith("_total") else GaugeMetricFamily
        yield family_class(f"raftkv_node_{path}", f"{path} of /v1/status", number)


def _findings_metric(findings: Iterable[Mapping[str, Any]]) -> Any:
    """Return a gauge that counts the health checks' findings, except those listed among the status's warnings."""
    from prometheus_client.metrics_core import GaugeMetricFamily  # noqa: PLC0415

    family = GaugeMetricFamily("raftkv_node_findings", "What `raftkv doctor` reports", labels=["check", "severity"])
    alerting = (finding for finding in findings if finding.get("listed_in") != "warnings")
    for labels, count in Counter((finding["check"], finding["severity"]) for finding in alerting).items():
        family.add_metric(labels, count)
    return family


async def quota_metrics(store: DataStore) -> list[Any]:
    """Return metrics for quota usage and limits from a local read; [] if the read fails."""
    from prometheus_client.metrics_core import GaugeMetricFamily  # noqa: PLC0415

    try:
        quotas = await store.quotas(level="stale", timeout_s=QUOTAS_TIMEOUT_S)
    except RequestError:
        # The other metrics must still be served, and they show the cause.
        return []

    used = GaugeMetricFamily("raftkv_quota_used", "Keys or bytes below a quota's prefix", labels=["prefix", "unit"])
    limits = GaugeMetricFamily("raftkv_quota_limit", "Keys or bytes that a quota allows", labels=["prefix", "unit"])
    for quota in quotas:
        # Backslashes are doubled, so that an escaped byte cannot give two prefixes the same label.
        prefix = quota.prefix.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
        used.add_metric([prefix, "keys"], quota.keys)
        used.add_metric([prefix, "bytes"], quota.used_bytes)
        if quota.keys_max is not None:
            limits.add_metric([prefix, "keys"], quota.keys_max)
        if quota.bytes_max is not None:
            limits.add_metric([prefix, "bytes"], quota.bytes_max)

    return [family for family in (used, limits) if family.samples]


def _member_metrics(members: Sequence[Mapping[str, Any]]) -> Iterator[Any]:
    """Yield Prometheus gauges of each member's replication lag and reachability, where this node knows them.

    Non-voting observers get their own gauges, so that alerts on members do not fire for them.
    """
    from prometheus_client.metrics_core import GaugeMetricFamily  # noqa: PLC0415

    members_by_kind = {
        "member": [member for member in members if member.get("role") != "observer"],
        "observer": [member for member in members if member.get("role") == "observer"],
    }
    for field, help_text in (
        ("lag", "Log entries that a member lacks; known only on the leader"),
        ("reachable", "Whether this node can reach the member"),
    ):
        for kind, members_of_kind in members_by_kind.items():
            family = GaugeMetricFamily(f"raftkv_node_{kind}_{field}", help_text, labels=["member"])
            for member in members_of_kind:
                if member.get(field) is not None:
                    family.add_metric([str(member["node_id"])], float(member[field]))
            if family.samples:
                yield family


def _limited_user_metrics(users: Sequence[Mapping[str, Any]]) -> Iterator[Any]:
    """Yield the limits and the usage of each user with limits. An admin chose those, so cardinality is bounded."""
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily  # noqa: PLC0415

    if not users:
        return
    limits = GaugeMetricFamily("raftkv_name_limit", "A limit of a user", labels=["name", "kind"])
    for user in users:
        for kind, limit in user["limits"].items():
            limits.add_metric([user["name"], kind], limit)
    yield limits

    # All users have the same fields.
    usage_fields = [field for field in users[0] if field not in ("name", "limits")]
    for field in usage_fields:
        family_class = CounterMetricFamily if field.endswith("_total") else GaugeMetricFamily
        family = family_class(f"raftkv_name_{field}", f"{field} of a user with a limit", labels=["name"])
        for user in users:
            family.add_metric([user["name"]], user[field])
        yield family


def _numbers(value: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, float]]:
    for name, entry in value.items():
        path = f"{prefix}{_word(str(name))}"
        if isinstance(entry, bool | int | float):
            yield path, float(entry)
        elif isinstance(entry, Mapping):
            yield from _numbers(entry, f"{path}_")


def _word(name: str) -> str:
    return "".join(letter if letter.isascii() and letter.isalnum() else "_" for letter in name)
