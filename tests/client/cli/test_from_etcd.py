"""`raftkv import` of etcdctl's output: files of any length, and revisions that continue."""

from __future__ import annotations

import json
import tracemalloc
from base64 import b64encode
from contextlib import closing
from itertools import chain, repeat

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
from raftkv_client import Client, Compacted
from raftkv_client.cli.formats import etcd_file
from raftkv_client.cli.keyspace.spool import Spool, batches


def export(count: int, revision: int = 502, indent: int | None = None) -> bytes:
    """The first key has a lease."""
    rows = [
        {"key": b64encode(b"k%d" % each).decode(), "value": "MQ==", "lease": int(not each)} for each in range(count)
    ]
    return json.dumps({"header": {"revision": revision}, "kvs": rows, "count": count}, indent=indent).encode()


@pytest.mark.parametrize("options", [(), ("--prefix", "")])
def test_import_with_continue_revisions_starts_above_etcds_last_revision(
    run: Run, db: Client, options: tuple[str, ...]
) -> None:
    """The option needs an empty store, but the same import may be repeated. Leased keys are reported."""
    words = ("import", "--continue-revisions", *options)
    assert run(*words, "--dry-run", stdin=export(3)).returncode == db.txn().revision == 0
    assert b"with its header" in run(*words, stdin=b'{"key":"a","value":"b"}\n').stderr
    done = run(*words, stdin=export(3))
    assert done.stdout == b"2 added, 0 changed, 0 unchanged, revision 1000503\n"
    assert b"'k0' is left out, because it has a lease" in done.stderr
    with pytest.raises(Compacted):
        db.get("k1", revision=503)
    assert run(*words, stdin=export(3)).stdout == b"0 added, 0 changed, 2 unchanged, revision 1000503\n"
    assert b"without keys" in run(*words, stdin=export(4, revision=600)).stderr
    assert db.get("k3") is None


@pytest.mark.long
def test_large_import_is_validated_before_the_first_write(run: Run, db: Client) -> None:
    """A large import takes several transactions, but only one if few keys have changed."""
    data = export(1_100)
    for bad, cause in (
        (data[:-30], b"is truncated"),
        (data.replace(b'"count"', b'"more"'), b"--limit"),
        (data.replace(b'"value"', b'"other"'), b"--keys-only"),
        (data.replace(b64encode(b"k1099"), b""), b"empty key"),
    ):
        assert cause in run("import", stdin=bad).stderr
    db.set_quota("k", keys_max=1_050)
    assert b"lacks room for 49 keys, so nothing was changed" in run("import", stdin=data).stderr
    db.remove_quota("k")
    assert db.txn().revision == 0
    assert run("import", stdin=data).stdout == b"1,099 added, 0 changed, 0 unchanged in 2 transactions, revision 2\n"
    db.put_many({"k1": "", "k1099": "longer"})
    assert run("import", stdin=data).stdout == b"0 added, 2 changed, 1,097 unchanged, revision 4\n"


@pytest.mark.parametrize("size", [1, 7, 1_000])
def test_json_is_parsed_across_any_chunk_boundary(size: int) -> None:
    """Also in joined and indented files."""
    data, rows = export(3) + export(2, 600, indent=2), []
    assert etcd_file.read_parts((data[at : at + size] for at in range(0, len(data), size)), rows.append) == 600
    assert rows == etcd_file.read(data.decode()).rows


@pytest.mark.long
def test_large_import_uses_constant_memory() -> None:
    """The file has 64 MiB."""
    head, _bracket, tail = export(1).partition(b"[")
    parts = chain([head + b"["], repeat(b'{"key":"YQ==","value":"%s"},' % (b"A" * (64 << 10)), 1_024), [tail])
    tracemalloc.start()
    try:
        with closing(Spool()) as spool:
            etcd_file.read_parts(parts, spool.add)
            assert sum(map(len, batches(spool))) == 1_025
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()
