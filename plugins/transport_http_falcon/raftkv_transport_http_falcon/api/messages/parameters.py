"""Request parameters and response headers, with their types and limits.

Routes refer to them by name (`route_decorators`). `Query` enforces the limits, and `/openapi.json` shows them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final, Literal, get_args

from msgspec import Meta

from raftkv_core.limits import LEASE_TTL_MS_MAX
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.schemas import Number

__all__ = ["HEADERS", "PARAMETERS", "RANGE", "READ", "TTL_S_MAX", "Limits", "limits_of"]

TTL_S_MAX: Final = LEASE_TTL_MS_MAX // 1_000

Octets = Annotated[str, Meta(description="bytes, percent-encoded")]
Seconds = Annotated[float, Meta(gt=0, le=60.0)]
LongSeconds = Annotated[float, Meta(gt=0, le=86_400)]
LeaseSeconds = Annotated[float, Meta(gt=0, le=float(TTL_S_MAX))]
Port = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:%-]+:[0-9]+$")]

PARAMETERS: Final[Mapping[str, tuple[Any, str]]] = {
    "key": (Annotated[str, Meta(min_length=1)], "1 to 4,096 bytes, percent-encoded; it may contain slashes"),
    "level": (schemas.Level, "how fresh the read must be"),
    "revision": (Number, "read as of this older revision"),
    "min_revision": (Number, "wait until this node has seen that revision"),
    "max_lag_ms": (Annotated[int, Meta(ge=0, le=86_400_000)], "with `stale`: how far behind the node may be"),
    "timeout_s": (Seconds, "how long to wait"),
    "timeout_s.long": (LongSeconds, "how long to wait"),
    "prefix": (Octets, "keys that begin with this"),
    "prefix.name": (str, "names that begin with this"),
    "contains": (Annotated[str, Meta(min_length=1)], "keys that contain this after the prefix, in any case"),
    "values": (bool, "also search the values, and return them"),
    "folder": (Octets, "a leading part of the prefix: search for the text after this, not only after the prefix"),
    "start": (Octets, "from this key on, inclusive"),
    "end": (Octets, "up to this key, exclusive"),
    "after": (Octets, "continue after this key or folder"),
    "after.revision": (Number, "changes after this revision"),
    "before": (Number, "versions below this revision"),
    "time": (schemas.Time, "a date and time with a zone (RFC 3339)"),
    "to": (Number, "the revision to go back to"),
    "revision.shown": (Number, "the revision of the difference; by default the newest, but POST needs it"),
    "revision.first": (Number, "the revision at which a store without keys continues"),
    "revision.oldest": (Number, "the oldest revision to keep; by default the newest"),
    "stale": (bool, "also from a node that may lack acknowledged writes"),
    "start.part": (Octets, "the first key of this part"),
    "limit": (Annotated[int, Meta(ge=0, le=1_000)], "maximum number of results"),
    "limit.some": (Annotated[int, Meta(ge=1, le=1_000)], "maximum number of results"),
    "limit.names": (Annotated[int, Meta(ge=1, le=100)], "maximum number of names"),
    "keys_only": (bool, "leave the values out"),
    "count": (bool, "also count the keys of the range; with after, only those after it"),
    "reverse": (bool, "in descending order"),
    "delimiter": (
        Annotated[str, Meta(min_length=1)],
        "list each folder once instead of its keys; names of folders end with this",
    ),
    "all": (bool, "confirm that every key is to be removed"),
    "left": (bool, "also return the time left of the key's lease"),
    "previous": (bool, "include the previous value of each changed key"),
    "wait_s": (Seconds, "how long to wait if there are no changes yet"),
    "verbose": (bool, "one line per check"),
    "statuses": (bool, "also return each member's whole status"),
    "node_id": (str, "the member's node id"),
    "address": (Port, "the address at which other members reach the node"),
    "role": (str, "`voter` or `observer`; by default a member keeps its role, and a new one votes"),
    "replaces": (str, "the member to replace"),
    "force": (bool, "remove it even if the remaining members cannot form a majority"),
    "peerID": (str, "the node's id"),
    "observerID": (str, "instead of `peerID`, for a node that shall have no vote"),
    "peerAddress": (Port, "the address at which other members reach the node"),
    "clusterID": (str, "the id of the node's cluster"),
    "replace": (bool, "replace any member at this address"),
    "ttl_s": (LeaseSeconds, "time to live, unless it is renewed"),
    "lease": (schemas.LeaseId, "the id of a lease"),
    "after.lease": (schemas.LeaseId, "continue after this lease"),
    "add": (Annotated[str, Meta(pattern="^-?[0-9]{1,18}$")], "the number to add; 1 by default"),
    "wait_s.long": (Annotated[float, Meta(gt=0, le=3_600)], "how long to wait"),
    "after.token": (Number, "wait for another holder than the one with this token"),
    "holder": (str, "the name of the claimant, shown to others"),
    "holders": (Annotated[int, Meta(ge=1, le=1_000)], "how many may hold it at a time"),
    "shared": (bool, "hold the lock together with other shared claims, as a reader"),
    "name": (Annotated[str, Meta(min_length=1)], "text, percent-encoded; it may contain slashes"),
    "caller": (Annotated[str, Meta(min_length=1)], "the name of a user"),
    "name.caller": (str, "the name of a user"),
    "role_name": (Annotated[str, Meta(min_length=1)], "the name of a role"),
    "role.granted": (Annotated[str, Meta(min_length=1)], "the name of the role; required"),
    "right": (Literal["read", "write", "admin", "metrics", "backup"], "the permission to check"),
    "id": (str, "only the token with this id"),
    "read": (list[str], "only these read permissions"),
    "write": (list[str], "only these write permissions"),
    "admin": (bool, "only the permission `admin`"),
    "metrics": (bool, "only the permission `metrics`"),
    "backup": (bool, "only the permission `backup`"),
    "subject": (bool, "only the certificate's subject"),
    "issuer": (str, "only the tokens of this issuer"),
    "person": (str, "only the tokens of this person"),
    "If-Match": (str, "only if the key is at the revision of this ETag; `*`: if it exists"),
    "If-None-Match": (str, "only if the key is not at the revision of this ETag; `*`: if it does not exist"),
    "Idempotency-Key": (
        Annotated[str, Meta(min_length=1, max_length=128)],
        "makes retries safe: the change is applied only once",
    ),
    "Raftkv-Only-Changes": (Literal["true"], "write only keys that differ, in one transaction if they fit"),
    "Last-Event-ID": (Annotated[str, Meta(pattern="^[0-9]{1,18}$")], "the revision to resume after"),
}
"""Parameters by name. A suffix after a dot distinguishes parameters of the same name; headers are capitalised."""

HEADERS: Final[Mapping[str, tuple[Any, str]]] = {
    "ETag": (str, "the revision at which the key was last changed"),
    "Raftkv-Revision": (Number, "the store's revision: the one that a write made, or that a read saw"),
    "Raftkv-Epoch": (str, "revisions are comparable only while this stays the same; empty if not known yet"),
    "Raftkv-Level": (schemas.Level, "how fresh the read was"),
    "Raftkv-Created": (Number, "the revision that created the key"),
    "Raftkv-Version": (Number, "how often the key was written, counting its creation"),
    "Raftkv-Lease": (schemas.LeaseId, "the key's lease"),
    "Raftkv-Left": (float, "with `left`: the seconds until the key's lease expires, unless it is renewed"),
    "Raftkv-Writer": (str, "the user that wrote the key last"),
    "Raftkv-Deleted": (Number, "how many keys were removed"),
    "Raftkv-Format": (int, "the store's disk format"),
    "Raftkv-Replayed": (bool, "true if this is the response to an earlier request with the same idempotency key"),
    "Raftkv-Cluster-Id": (str, "the cluster that the node joined"),
}


RANGE: Final = ("prefix", "start", "end")
"""The parameters that select a range of keys."""
READ: Final = ("level", "revision", "min_revision", "max_lag_ms", "timeout_s")
"""The parameters that control a read's consistency, revision and timeout."""

Limits = Mapping[str, tuple[Any, Any]]
"""The parameters that a query may have, each with its lowest and highest value; None if it is not a number."""


def limits_of(parameters: Iterable[str]) -> Limits:
    """Return the (minimum, maximum) of each query parameter in `parameters`, skipping headers."""
    found = {}
    for name in parameters:
        if "-" not in name:  # only the names of headers have a dash
            meta = next((each for each in get_args(PARAMETERS[name][0]) if isinstance(each, Meta)), Meta())
            found[name.partition(".")[0]] = (meta.ge, meta.le)
    return found
