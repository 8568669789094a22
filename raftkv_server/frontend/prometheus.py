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


def encode_metrics(families: Iterable[Any], accept: str = "") -> tuple[str, bytes]:
    """Return the content type and the body for metric families of prometheus-client, in the format that the header
    `accept` prefers."""
    from prometheus_client.exposition import choose_encoder  # noqa: PLC0415 - most workers never export metrics

    try:
        encode, content_type = choose_encoder(accept)
    except (TypeError, ValueError):  # the header has a version that is not a number
        encode, content_type = choose_encoder("")
    return content_type, encode(SimpleNamespace(collect=lambda: families))


def node_metrics(status: Mapping[str, Any] | None) -> Iterator[Any]:
    """Yield every number in the node's status as a metric, and texts as labels of `raftkv_node_info`."""
    from prometheus_client.metrics_core import (  # noqa: PLC0415
        CounterMetricFamily,
        GaugeMetricFamily,
        InfoMetricFamily,
    )

    yield GaugeMetricFamily("raftkv_node_up", "Whether the node process responds", float(status is not None))
    if status is None:
        return

    texts = {
        name: value
        for name, value in status.items()
        if isinstance(value, str) and name in ("node_id", "cluster_id", "storage", "consensus", "version")
    }
    yield InfoMetricFamily("raftkv_node", "Text fields of the node's status", value=texts)
    roles = GaugeMetricFamily("raftkv_node_role", "1 for the role that the node has", labels=["role"])
    roles.add_metric([str(status.get("role"))], 1)
    yield roles
    findings = GaugeMetricFamily("raftkv_node_findings", "What `raftkv doctor` reports", labels=["check", "severity"])
    alerting = (each for each in status.get("findings", ()) if each.get("listed_in") != "warnings")
    for labels, count in Counter((each["check"], each["severity"]) for each in alerting).items():
        findings.add_metric(labels, count)

    yield findings
    if status.get("role") != "observer":  # a partitioned observer would raise an alert for each voter
        yield from _members(status.get("members", ()))

    yield from _limited_names(status.get("limited_names", ()))
    for path, number in _numbers(status):
        # Prometheus expects the suffix `_total` on counters.
        kind = CounterMetricFamily if path.endswith("_total") else GaugeMetricFamily
        yield kind(f"raftkv_node_{path}", f"{path} of /v1/status", number)


async def quota_metrics(store: DataStore) -> list[Any]:
    """Return metrics for quota usage and limits from a local read; [] if the read fails."""
    from prometheus_client.metrics_core import GaugeMetricFamily  # noqa: PLC0415

    try:
        quotas = await store.quotas(level="stale", timeout_s=QUOTAS_TIMEOUT_S)
    except RequestError:  # the other metrics say why
        return []

    used = GaugeMetricFamily("raftkv_quota_used", "Keys or bytes below a quota's prefix", labels=["prefix", "unit"])
    limits = GaugeMetricFamily("raftkv_quota_limit", "Keys or bytes that a quota allows", labels=["prefix", "unit"])
    for each in quotas:
        prefix = each.prefix.replace(b"\\", b"\\\\").decode(errors="backslashreplace")  # no two labels may be equal
        for unit, number, most in (("keys", each.keys, each.keys_max), ("bytes", each.used_bytes, each.bytes_max)):
            used.add_metric([prefix, unit], number)
            if most is not None:
                limits.add_metric([prefix, unit], most)

    return [family for family in (used, limits) if family.samples]


def _members(members: Sequence[Mapping[str, Any]]) -> Iterator[Any]:
    """Yield Prometheus gauges of each member's replication lag and reachability, as this node sees them.

    Unknown values are left out.
    """
    from prometheus_client.metrics_core import GaugeMetricFamily  # noqa: PLC0415

    for field, help_text in (
        ("lag", "Log entries that a member lacks; known only on the leader"),
        ("reachable", "Whether this node can reach the member"),
    ):
        for kind, is_observer in (("member", False), ("observer", True)):  # alerts on members spare observers
            family = GaugeMetricFamily(f"raftkv_node_{kind}_{field}", help_text, labels=["member"])
            for member in members:
                if member.get(field) is not None and (member.get("role") == "observer") == is_observer:
                    family.add_metric([str(member["node_id"])], float(member[field]))
            if family.samples:
                yield family


def _limited_names(names: Sequence[Mapping[str, Any]]) -> Iterator[Any]:
    """Yield per-user metrics for users with limits. An admin chose those users, so label cardinality is bounded."""
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily  # noqa: PLC0415

    if not names:
        return
    limits = GaugeMetricFamily("raftkv_name_limit", "A limit of a user", labels=["name", "kind"])
    for each in names:
        for kind, most in each["limits"].items():
            limits.add_metric([each["name"], kind], most)

    yield limits
    for field in [field for field in names[0] if field not in ("name", "limits")]:
        family_class = CounterMetricFamily if field.endswith("_total") else GaugeMetricFamily
        family = family_class(f"raftkv_name_{field}", f"{field} of a user with a limit", labels=["name"])
        for each in names:
            family.add_metric([each["name"]], each[field])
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
