"""Real nodes and a model of the API give the same status, headers and documents for random requests."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote, unquote_to_bytes, urlencode

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_testing.deployment import wait_for
from tests.integration.http_model import ROUTES, Answer, Api, Request
from tests.server.fsm.strategies import examples, weighted
from tests.support.cluster import PATIENT, ClusterNode, Nodes

HOUR_S = 3_600
MSGPACK = "application/msgpack"
KEYS = [b"a", b"a/b", b"a/b/c", b"n/\xff", b"%2F?+ "]
NAMES = [b"locks/a", b"locks/a/b", b"elections/a", b"semaphores/a"]


@pytest.fixture(
    scope="module",
    params=[pytest.param(("solo", 1), id="one"), pytest.param(("pysyncobj", 3), id="three", marks=pytest.mark.long)],
)
def nodes(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[list[ClusterNode]]:
    engine, count = request.param
    cluster = Nodes(tmp_path_factory.mktemp(engine), engine)
    try:
        made = cluster.start_cluster(
            *(f"node{number}" for number in range(1, count + 1)), options=PATIENT if count > 1 else {}
        )
        granted = Request("grant", query={"ttl_s": HOUR_S})  # refused until every node has said that it knows leases
        wait_for(lambda: ask(made[0], granted).status == 200, "leases")
        yield made
    finally:
        cluster.close()


@given(st.data())
@examples(30)
def test_responses_of_all_nodes_match_the_reference_model(nodes: list[ClusterNode], data: st.DataObject) -> None:
    """This holds for any requests, nodes and order. At the end, all nodes show the same history."""
    api = emptied(nodes[0])
    requests, places = requests_to(api), st.integers(0, len(nodes) - 1)
    for _ in range(data.draw(weighted((1, st.integers(1, 30)), (3, st.integers(30, 40))), label="requests")):
        agree(api, nodes[data.draw(places, label="node")], data.draw(requests))
    for node in nodes:
        for request in everything(api):
            agree(api, node, request)


def emptied(node: ClusterNode) -> Api:
    """Remove all keys and leases, and return a new model. The revision differs each time."""
    for lease in ask(node, Request("leases", query={"limit": 1_000})).document["leases"]:
        ask(node, Request("revoke", lease["lease"].encode()))
    ask(node, Request("put", b"a", body=b""))
    return Api(ask(node, Request("remove", query={"all": "true"})).document["revision"])


def everything(api: Api) -> Iterator[Request]:
    yield Request("export")
    for revision in range(api.began, api.revision + 1):
        yield Request("export", query={"revision": revision, **here(api)})
    yield Request("changes", query={"after": api.began, "limit": 1_000, "previous": "true"})
    yield Request("leases", query={"limit": 1_000})
    yield from (Request("lease", lease.encode()) for lease in api.times)
    yield from (Request("claims", name) for name in NAMES)


def here(api: Api) -> dict[str, Any]:
    """Return options for a read of this node's own data, once it has caught up."""
    return {"level": "stale", "min_revision": api.revision}


# ------------------------------------------------------------------ generating requests


def maybe(**fields: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries({}, optional=fields)


def merged(*parts: st.SearchStrategy[dict[str, Any]]) -> st.SearchStrategy[dict[str, Any]]:
    return st.tuples(*parts).map(lambda drawn: {name: each for part in drawn for name, each in part.items()})


def seldom(strategy: st.SearchStrategy[dict[str, Any]]) -> st.SearchStrategy[dict[str, Any]]:
    return weighted((3, st.just({})), (1, strategy))


def requests_to(api: Api) -> st.SearchStrategy[Request]:
    """Draw requests from the model's state, but not from revisions or lease ids, which differ in each run."""
    keys, names = st.sampled_from(KEYS), st.sampled_from(NAMES)
    values = st.sampled_from([b"", b"1", b"-20", b"\xff\x00", b"9223372036854775807"])
    past = st.integers(0, 5).map(lambda back: max(api.began, api.revision - back))
    tags = st.just("*") | past.map('"{}"'.format)
    leases = st.integers(0, 4).map(lambda back: [*api.times, "1"][-1 - back % (len(api.times) + 1)])
    ttl, flag = st.just(HOUR_S), st.just("true")
    limits, some = st.integers(0, 4), st.integers(1, 4)
    added = st.sampled_from([5, -3])
    ends = st.sampled_from([b"", b"o"])
    lives = weighted((4, st.just({})), (1, st.fixed_dictionaries({"ttl_s": ttl})), (1, maybe(lease=leases)))
    types = maybe(content_type=st.sampled_from(["text/plain", "image/png"]))
    ranges = st.sampled_from(
        [{}, {"prefix": b"a/"}, {"prefix": b"n"}, {"start": b"a/b"}, {"start": b"a", "end": b"a/d"}]
    )
    reads = merged(maybe(revision=past), seldom(st.builds(lambda: here(api))))
    forms = seldom(st.just({"Accept": MSGPACK}))
    conditions = seldom(st.fixed_dictionaries({}, optional={"If-Match": tags, "If-None-Match": tags}))
    retried = seldom(st.integers(0, 9).map(lambda number: {"Idempotency-Key": f"{api.began}-{number}"}))
    typed = seldom(st.just({"Content-Type": "text/plain"}))
    documents = st.sampled_from([{"Content-Type": "application/json"}, {"Content-Type": MSGPACK}])

    def op(name: str, **fields: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
        return st.fixed_dictionaries({"op": st.just(name), "key": keys, **fields})

    operations = st.lists(
        weighted(
            (3, merged(op("put", value=values), types, lives)),
            (1, merged(op("add"), maybe(delta=added))),
            (1, merged(op("delete"), maybe(end=ends))),
            (2, merged(op("get"), maybe(end=ends, limit=some))),
        ),
        max_size=5,
    )

    def compare(target: str, operators: str, operands: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
        how = st.sampled_from(operators.split())
        return st.fixed_dictionaries({"key": keys, "target": st.just(target), "operator": how, "value": operands})

    compares = st.lists(
        st.one_of(
            compare("create_revision", "= != < >", past | st.just(0)),
            compare("mod_revision", "= != < >", past | st.just(0)),
            compare("version", "= != < >", limits),
            compare("lease", "= !=", leases | st.just(0)),
            compare("value", "= != < >", values),
        ),
        max_size=2,
    )
    lines = st.lists(merged(st.fixed_dictionaries({"key": keys, "value": values}), types), max_size=3)
    exported = past.map(lambda revision: api.export(b"", {"revision": revision}, {}, None, None).document)

    def to(route: str, **parts: Any) -> st.SearchStrategy[Request]:
        return st.fixed_dictionaries(parts).map(lambda drawn: Request(route, **drawn))

    def claim(name: bytes) -> st.SearchStrategy[Request]:
        places = st.sampled_from([2, 2, 3]) if name.startswith(b"semaphores/") else st.nothing()
        fields = {"ttl_s": ttl} if places.is_empty else {"ttl_s": ttl, "holders": places}
        holder = st.sampled_from(["anna", 'é"'])
        return to("claim", name=st.just(name), query=st.fixed_dictionaries(fields, optional={"holder": holder}))

    listed = merged(
        *(ranges, reads, maybe(limit=limits, after=keys, keys_only=flag, reverse=flag)),
        st.sampled_from([{}, {"count": "true"}, {"delimiter": b"/"}]),
    )
    changes = merged(ranges, st.fixed_dictionaries({"after": past}), maybe(limit=some, previous=flag))
    parts = st.fixed_dictionaries({"compare": compares, "then": operations, "else": operations})
    named = st.fixed_dictionaries({"leases": st.lists(leases, min_size=1, max_size=4)})
    lease = leases.map(str.encode)
    return weighted(
        (9, to("put", name=keys, query=lives, headers=merged(conditions, retried, typed), body=values)),
        (2, to("delete", name=keys, headers=merged(conditions, retried))),
        (2, to("add", name=keys, query=maybe(add=added), headers=retried)),
        (3, to("get", name=keys, query=reads, headers=conditions)),
        (4, to("list", query=listed, headers=forms)),
        (1, to("remove", query=merged(ranges, maybe(limit=some), st.just({"all": "true"})), headers=forms)),
        (1, to("remove", query=st.just({"prefix": b"a"}), headers=retried)),
        (1, to("export", query=merged(ranges, reads, maybe(after=keys)))),
        (1, to("load", body=lines | exported)),
        (2, to("changes", query=changes, headers=forms)),
        (6, to("transact", headers=merged(forms, documents, retried), body=parts)),
        (2, to("grant", query=st.fixed_dictionaries({"ttl_s": ttl}), headers=retried)),
        (1, to("leases", query=maybe(limit=some, after=leases))),
        (1, to("lease", name=lease, headers=forms)),
        (1, to("keep", name=lease)),
        (1, to("keep_all", headers=documents, body=named)),
        (1, to("revoke", name=lease)),
        (4, names.flatmap(claim)),
        (1, to("claims", name=names)),
        (3, st.integers(0, 3).map(lambda back: release(api, back))),
        (4, st.integers(0, 5).map(lambda back: again(api, back))),
    )


def release(api: Api, back: int) -> Request:
    """Release an existing claim, or a missing one if there is none."""
    claims = [(key.rpartition(b"/")[0], lease) for lease, key in api.owners.items() if key not in KEYS]
    below, lease = [(NAMES[0], "1"), *claims][-1 - back % (len(claims) + 1)]
    return Request("release", unquote_to_bytes(below), {"lease": lease})


def again(api: Api, back: int) -> Request:
    """Repeat an earlier request that had an idempotency key."""
    sent = [Request("put", KEYS[0], body=b""), *(request for request, _answer in api.remembered.values())]
    return sent[-1 - back % len(sent)]


# ------------------------------------------------------------------ sending requests


def agree(api: Api, node: ClusterNode, request: Request) -> None:
    if request.route == "changes":  # changes come from this node's own data
        ask(node, Request("list", query=here(api)))
    said = ask(node, request)
    expected = api.answer(request, said)
    if request.headers.get("Accept") != MSGPACK:
        expected = expected._replace(document=as_json(expected.document))
    assert said == expected, request


def ask(node: ClusterNode, request: Request) -> Answer:
    """Send a request, and retry while there is no leader; such a failure changes nothing."""
    method, path = ROUTES[request.route]
    path += quote(request.name) if path.endswith("/") else ""
    path += "?" + urlencode(request.query, quote_via=quote) if request.query else ""
    headers, body = dict(request.headers), request.body
    if isinstance(body, list):
        headers["Content-Type"] = "application/x-ndjson"
        body = b"".join(json.dumps(as_json(line)).encode() + b"\n" for line in body)
    elif isinstance(body, dict):
        is_binary = headers["Content-Type"] == MSGPACK
        body = msgpack.packb(body) if is_binary else json.dumps(as_json(body)).encode()
    said = wait_for(
        lambda: answer if (answer := node.request(method, path, body, headers)).status != 503 else None, "an answer"
    )
    kept = {
        name: each
        for name, each in said.headers.items()
        if name == "etag" or (name.startswith("raftkv-") and name not in ("raftkv-node", "raftkv-epoch"))
    }
    document = document_of(request.route, said.headers.get("content-type", ""), said.body)
    return Answer(said.status, kept, undrawn(document))


def undrawn(document: Any) -> Any:
    """Remove the random part of each claim, which the server shows only to readers of the claim's key."""
    if isinstance(document, dict):
        return {name: undrawn(each) for name, each in document.items()}
    if isinstance(document, (list, tuple)):
        return type(document)(map(undrawn, document))
    if isinstance(document, bytes):
        return re.sub(rb',"request":"[0-9a-f]{16}"', b"", document)
    return undrawn(document.encode()).decode() if isinstance(document, str) else document


def document_of(route: str, content_type: str, body: bytes) -> Any:
    if content_type == "application/problem+json":
        return json.loads(body)["code"]
    if content_type == "application/x-ndjson":
        return [json.loads(line) for line in body.splitlines()]
    if content_type == MSGPACK:
        return timeless(msgpack.unpackb(body))
    if content_type == "application/json":
        return timeless(json.loads(body))
    return ((content_type, body) if route == "get" else body) if content_type else None


def timeless(document: dict[str, Any]) -> dict[str, Any]:
    """Remove the remaining time of leases."""
    for lease in [document, *document.get("leases", ())]:
        assert 0 < lease.pop("left_s", HOUR_S) <= HOUR_S
    return document


def as_json(document: Any) -> Any:
    """Convert bytes as JSON does: to text, or to base64 under another name."""
    if isinstance(document, list):
        return [as_json(each) for each in document]
    if not isinstance(document, dict):
        return document
    said = {}
    for name, each in document.items():
        try:
            said[name] = each.decode() if isinstance(each, bytes) else as_json(each)
        except UnicodeDecodeError:
            said[f"{name}_base64"] = base64.b64encode(each).decode()
    return said
