"""Detects whether etcd's clients use features that RaftKV rejects: the v2 API, and large transactions."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import SplitResult

from raftkv_core.limits import COMMAND_BYTES_MAX, TXN_OPERATIONS_MAX
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.http_tls_probes import Page, read_page
from raftkv_transport_etcd.migration.snapshot import Snapshot
from raftkv_transport_etcd.migration.users import quoted

__all__ = ["check_transactions", "check_v2_keys"]

_KEYS_SHOWN: Final = 10
_V2_REMEDY: Final = (
    "They are not copied: RaftKV has no v2 API; switch their clients to v3 first (in Patroni, `etcd3` for `etcd`)"
)


def check_v2_keys(urls: Sequence[SplitResult], credentials: Credentials) -> list[str]:
    """Return a list with one warning if etcd has, or may have, keys of its v2 API, which snapshots lack."""
    for url in urls:
        keys = _list_v2_keys(read_page(url, "/v2/keys/", credentials))
        if keys is None:
            return [f"etcd serves the v2 API, whose keys this command cannot list. {_V2_REMEDY}"]
        if keys:
            more = f" and {len(keys) - _KEYS_SHOWN:,} more" if len(keys) > _KEYS_SHOWN else ""
            return [f"etcd has keys of the v2 API, in {', '.join(keys[:_KEYS_SHOWN])}{more}. {_V2_REMEDY}"]
    return []


def _list_v2_keys(page: Page) -> list[str] | None:
    """Return the quoted top-level v2 keys; None if the v2 API needs a login or the response is too long."""
    if page.status != HTTPStatus.OK:
        return None if page.status == HTTPStatus.UNAUTHORIZED else []
    try:
        return sorted(quoted(each["key"].encode()) for each in json.loads(page.text)["node"].get("nodes", ()))
    except (ValueError, KeyError):
        return None


def check_transactions(snapshot: Snapshot, operations_max: int) -> Iterator[str]:
    """Yield a warning for each RaftKV transaction limit that a revision in etcd's history exceeds."""
    most_keys = most_bytes = _Largest(0, 0, b"")
    for revision, keys in snapshot.changes(0):
        # Deletes do not count, because a single range delete may have caused them all.
        puts = [key for key in keys if key.value is not None]
        if puts:
            size_bytes = sum(len(put.key) + len(put.value or b"") for put in puts)
            most_keys = max(most_keys, _Largest(len(puts), revision, puts[0].key))
            most_bytes = max(most_bytes, _Largest(size_bytes, revision, puts[0].key))

    if most_keys.amount > operations_max:
        raise_limit = f", or raise transport.etcd.txn_operations_max (up to {TXN_OPERATIONS_MAX:,})"
        yield _describe_excess(most_keys, "keys", operations_max) + raise_limit
    if most_bytes.amount > COMMAND_BYTES_MAX:
        yield _describe_excess(most_bytes, "bytes", COMMAND_BYTES_MAX)


class _Largest(NamedTuple):
    """The transaction with the most keys or bytes so far."""

    amount: int
    revision: int
    first_key: bytes


def _describe_excess(largest: _Largest, unit: str, limit: int) -> str:
    return (
        f"the transaction of revision {largest.revision} puts {largest.amount:,} {unit}, beginning with "
        f"{quoted(largest.first_key)}, and RaftKV's limit is {limit:,}; let its client send smaller ones"
    )
