"""Types of the API's request and response bodies. `/openapi.json` takes its schemas from here.

Responses are encoded without these types, which is faster; the tests check that both agree. In JSON, bytes that are
not UTF-8 text are in the field of the same name with the suffix `_base64`.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from raftkv_core.interfaces.consensus import MemberStatus

Level = Literal["linearizable", "lease", "stale"]
Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
LeaseId = Annotated[str, Meta(pattern="^[0-9a-f]{1,16}$")]
Seconds = Annotated[float, Meta(ge=0)]
Time = Annotated[datetime, Meta(tz=True)]
Base64 = Annotated[str, Meta(extra_json_schema={"contentEncoding": "base64"})]


class Key(Struct, kw_only=True):
    """A key, or a common prefix (folder) in a listing."""

    key: str | UnsetType = UNSET
    key_base64: Base64 | UnsetType = UNSET


class Entry(Key, kw_only=True):
    """A key and its value."""

    value: str | UnsetType = UNSET
    value_base64: Base64 | UnsetType = UNSET
    lease: LeaseId | UnsetType = UNSET
    content_type: str | UnsetType = UNSET


class Row(Entry, kw_only=True):
    """A key with its value and revisions."""

    create_revision: Number
    mod_revision: Number
    version: Number
    writer: str | UnsetType = UNSET


class Page(Struct, kw_only=True):
    """A page of a list of keys."""

    revision: Number
    rows: list[Row]
    more: bool
    folders: list[Key] | UnsetType = UNSET
    count: Number | UnsetType = UNSET
    after: str | UnsetType = UNSET
    after_base64: Base64 | UnsetType = UNSET
    next: str | UnsetType = UNSET


class Found(Struct, kw_only=True):
    """One page of search results: the matches among `searched` keys. `next` is the URL that continues the search."""

    rows: list[Row]
    searched: Number
    after: str | UnsetType = UNSET
    after_base64: Base64 | UnsetType = UNSET
    next: str | UnsetType = UNSET


class Removed(Struct, kw_only=True):
    """The result of removing a range."""

    revision: Number
    deleted: Number | UnsetType = UNSET
    more: bool | UnsetType = UNSET
    replayed: bool | UnsetType = UNSET


class Written(Struct, kw_only=True):
    """The result of an import."""

    revision: Number
    written: Number
    skipped: Number | UnsetType = UNSET
    unchanged: Number | UnsetType = UNSET


class Compare(Key, kw_only=True):
    """A condition of a transaction."""

    target: Literal["create_revision", "mod_revision", "version", "lease", "value"]
    operator: Literal["=", "!=", "<", ">"]
    value: Number | str | UnsetType = UNSET
    value_base64: Base64 | UnsetType = UNSET
    end: str | UnsetType = UNSET
    end_base64: Base64 | UnsetType = UNSET


class Operation(Entry, kw_only=True):
    """An operation of a transaction on a key or a range."""

    op: Literal["put", "add", "delete", "get"]
    end: str | UnsetType = UNSET
    end_base64: Base64 | UnsetType = UNSET
    ttl_s: Annotated[float, Meta(gt=0)] | UnsetType = UNSET
    delta: int | UnsetType = UNSET
    limit: Number | UnsetType = UNSET


class Transaction(Struct, kw_only=True, forbid_unknown_fields=True):
    """A transaction: carries out `then` if all conditions in `compare` hold, otherwise `else`."""

    compare: list[Compare] | UnsetType = UNSET
    then: list[Operation] | UnsetType = UNSET
    otherwise: list[Operation] | UnsetType = field(default=UNSET, name="else")


class Result(Struct, kw_only=True):
    """The result of one operation."""

    op: Literal["put", "add", "delete", "get"]
    lease: LeaseId | UnsetType = UNSET
    value: int | UnsetType = UNSET
    deleted: Number | UnsetType = UNSET
    rows: list[Row] | UnsetType = UNSET


class Transacted(Struct, kw_only=True):
    """The result of a transaction."""

    revision: Number
    succeeded: bool | UnsetType = UNSET
    results: list[Result] | UnsetType = UNSET
    replayed: bool | UnsetType = UNSET


class Change(Entry, kw_only=True):
    """A change of one key."""

    type: Literal["put", "delete"]
    revision: Number
    create_revision: Number | UnsetType = UNSET
    mod_revision: Number | UnsetType = UNSET
    version: Number | UnsetType = UNSET
    writer: str | UnsetType = UNSET
    previous: Row | UnsetType = UNSET


class Changes(Struct, kw_only=True):
    """A page of changes. To get the next one, continue after its revision."""

    revision: Number
    changes: list[Change]


class KeyVersion(Change, kw_only=True):
    """One entry in a key's history: its state after a given revision."""

    time: Time | UnsetType = UNSET


class History(Struct, kw_only=True):
    """A page of the versions of a key, newest first."""

    versions: list[KeyVersion]
    compacted_revision: Number
    next: str | UnsetType = UNSET


class Revision(Struct, kw_only=True):
    """A store revision: the result of a lookup by time, of a compaction, or of skipping revisions."""

    revision: Number
    ambiguous: bool | UnsetType = UNSET


class KeyDifference(Key, kw_only=True):
    """A key that a revert changes. Without `current` it is created, and without `old` it is deleted."""

    current: Row | UnsetType = UNSET
    old: Row | UnsetType = UNSET


class HistorySize(Struct, kw_only=True):
    """An amount of revision history, in revisions and in bytes."""

    revisions: Number
    bytes: Number


class Difference(Struct, kw_only=True):
    """Preview of one revert transaction: the keys it would change, and the leased keys it would skip."""

    revision: Number
    changes: list[KeyDifference]
    leased: list[Key]
    history_needed: HistorySize
    history_room: HistorySize
    next: str | UnsetType = UNSET


class Reverted(Struct, kw_only=True):
    """The result of one transaction of a revert."""

    revision: Number
    changed: Number
    leased: Number
    next: str | UnsetType = UNSET


class Folder(Struct, kw_only=True):
    """The number of keys under a prefix, and the total size of those keys and their values."""

    prefix: str | UnsetType = UNSET
    prefix_base64: Base64 | UnsetType = UNSET
    keys: Number
    size: Number = field(name="bytes")


class Usage(Struct, kw_only=True):
    """A page of usage totals by folder, which may continue on the `next` page. Other keys count under the prefix."""

    folders: list[Folder]
    next: str | UnsetType = UNSET


class Quota(Folder, kw_only=True):
    """A quota and its usage; null means no limit. While `counting`, usage is understated and not enforced."""

    keys_max: Number | None
    bytes_max: Number | None
    counting: bool


class Quotas(Struct, kw_only=True):
    """The quotas that the caller may see."""

    quotas: list[Quota]


class QuotaLimits(Struct, kw_only=True, forbid_unknown_fields=True):
    """Changes to a quota. An omitted limit is unchanged, and null removes the limit."""

    keys_max: Number | UnsetType | None = UNSET
    bytes_max: Number | UnsetType | None = UNSET


class Granted(Struct, kw_only=True):
    """A lease and its renewed time to live; 0 if it no longer exists."""

    lease: LeaseId
    ttl_s: Seconds


class Lease(Granted, kw_only=True):
    """A lease with its remaining time."""

    left_s: Seconds
    keys: list[Key] | UnsetType = UNSET


class Leases(Struct, kw_only=True):
    """A page of a list of leases."""

    leases: list[Lease]
    next: str | UnsetType = UNSET


class Kept(Struct, kw_only=True):
    """Renewed leases, in the order of the request."""

    leases: list[Granted]


class Alive(Struct, kw_only=True):
    """Leases to renew."""

    leases: Annotated[list[LeaseId], Meta(min_length=1)]


class Claim(Struct, kw_only=True):
    """A holder of a lock, election or semaphore, or a client waiting for it."""

    lease: LeaseId
    token: Number | UnsetType = UNSET
    holder: str
    address: str
    since: Seconds


class Won(Claim, kw_only=True):
    """A successful acquisition of a lock, election or semaphore."""

    name: str
    ttl_s: Seconds


class Claims(Struct, kw_only=True):
    """The holders of a lock, election or semaphore, and those waiting for it."""

    name: str
    holders: list[Claim]
    waiting: list[Claim]


class ClaimedName(Claims, kw_only=True):
    """One lock, election or semaphore in a listing. `problem` is set if its holders and waiters cannot be read."""

    problem: str | UnsetType = UNSET


class ClaimedNames(Struct, kw_only=True):
    """A page of a list of locks, elections or semaphores."""

    names: list[ClaimedName]
    next: str | UnsetType = UNSET


class Members(Struct, kw_only=True):
    """The members of the cluster."""

    members: list[MemberStatus]


class Copy(Struct, kw_only=True):
    """Progress of a snapshot transfer to a member. `lacking_bytes` is the disk space that the member is short of.

    `rate_bytes` is per second, and `left_s` is an estimate.
    """

    node_id: str
    done_bytes: Number
    total_bytes: Number
    rate_bytes: Number
    left_s: Seconds | None
    lacking_bytes: Number


class MemberHealth(Struct, kw_only=True):
    """A member's health.

    If `answered` is false, the fields after it are null. Totals reset when the node restarts.

    `lag` counts log entries. `impairment` has a code in `reason`, and a text in `detail`. `commands_total` counts the
    writes and other commands that the member has completed for clients, `entries_total` their log entries, and
    `commit_s_total` the seconds from submitting those entries to applying them. `syncs_total` and `sync_s_total`
    count the syncs of its log.
    """

    node_id: str
    address: str
    role: str | None
    reachable: bool | None
    lag: Number | None
    copy: Copy | None
    answered: bool
    ready: bool | None
    impairment: dict[str, str] | None
    release: str | None
    uptime_s: Seconds | None
    revision: Number | None
    used_bytes: Number | None
    free_bytes: Number | None
    space_low: bool | None
    alarms: list[str]
    commands_total: Number | None
    entries_total: Number | None
    commit_s_total: Seconds | None
    syncs_total: Number | None
    sync_s_total: Seconds | None


class Finding(Struct, kw_only=True):
    """A problem or note from a health check, with its remedy, in plain text. `command` may be empty."""

    check: str
    severity: Literal["critical", "warning", "note"]
    node_id: str | None
    summary: str
    remedy: str
    command: str


class Backups(Struct, kw_only=True):
    """The leader's backups: the age of the oldest change that is not uploaded, or 0, and of the last full backup."""

    unsaved_s: float
    full_age_s: float | None


class Cluster(Struct, kw_only=True):
    """The cluster's health, as seen by the node named in `asked`.

    The worst findings come first. Admins also get that node's `management_url`, as it is bound, if it has one.

    `revision` and `keys` are those of the member that is furthest ahead.
    """

    cluster_name: str | None
    cluster_id: str
    asked: str
    leader: str | None
    term: Number
    revision: Number
    keys: Number | None
    backups: Backups | None
    state: Literal["ok", "warning", "critical"]
    members: list[MemberHealth]
    findings: list[Finding]
    management_url: str | UnsetType = UNSET
    statuses: dict[str, dict[str, Any]] | UnsetType = UNSET


class Settings(Struct, kw_only=True):
    """The replicated settings, which apply to all members."""

    settings: dict[str, int]


class Rights(Struct, kw_only=True, forbid_unknown_fields=True):
    """A user's permissions.

    `read` and `write` list keys, or prefixes followed by `*`. `subject` is the common name of the client certificate
    that authenticates as the user.
    """

    read: list[str] = []
    write: list[str] = []
    admin: bool = False
    metrics: bool = False
    backup: bool = False
    subject: str = ""


class Grant(Rights, kw_only=True):
    """Permissions to add to a user, and whether it gets a new token. With `ttl_s`, that token expires."""

    token: bool = True
    ttl_s: int | None = None


class Token(Struct, kw_only=True):
    """A token of a user, without its secret. `created` and `expires` are in seconds since 1970."""

    id: str
    created: Number
    expires: Number | UnsetType = UNSET
    issuer: str | UnsetType = UNSET
    person: str | UnsetType = UNSET
    password: bool | UnsetType = UNSET


class TokensRevoked(Struct, kw_only=True):
    """The result of revoking tokens. Members in `unconfirmed` may still accept them."""

    unconfirmed: list[str]


Limits = dict[Literal["writes", "write_bytes", "reads", "watches", "leases"], Number]
Rate = Annotated[int, Meta(ge=1, le=1 << 40)]
Count = Annotated[int, Meta(ge=0, le=1 << 40)]


class LimitChanges(Struct, kw_only=True, forbid_unknown_fields=True):
    """Changes to a user's limits; `null` removes one. `writes`, `write_bytes` and `reads` are per second."""

    writes: Rate | UnsetType | None = UNSET
    write_bytes: Rate | UnsetType | None = UNSET
    reads: Rate | UnsetType | None = UNSET
    watches: Count | UnsetType | None = UNSET
    leases: Count | UnsetType | None = UNSET


class Limited(Struct, kw_only=True):
    """A user's limits, which are ignored for an `admin`. Members in `unconfirmed` may not enforce them yet."""

    name: str
    limits: Limits
    admin: bool
    unconfirmed: list[str]


class Traffic(Struct, kw_only=True):
    """Write and read rates, per second."""

    writes: float
    write_bytes: float
    reads: float


class CallerTraffic(Traffic, kw_only=True):
    """Traffic of one user, or of one anonymous address. The row with neither sums all remaining callers."""

    name: str
    address: str
    refusals: float
    watches: Number
    leases: Number
    limits: Limits
    scan_debt_s: float


class PrefixTraffic(Traffic, kw_only=True):
    """Sampled traffic of one key prefix, up to two path segments deep; "" stands for all other keys."""

    prefix: str


class Missing(Struct, kw_only=True):
    """A member whose traffic is missing from the statistics, and why."""

    node_id: str
    reason: str


class Top(Struct, kw_only=True):
    """Traffic in the last `window_s` seconds on all `members`, busiest first. Only an admin sees other callers."""

    window_s: Number
    members: list[str]
    missing: list[Missing]
    callers: list[CallerTraffic]
    prefixes: list[PrefixTraffic]


class Name(Rights, kw_only=True):
    """A user with its permissions and tokens."""

    name: str
    tokens: list[Token]
    limits: Limits | UnsetType = UNSET
    roles: list[str] | UnsetType = UNSET


class Names(Struct, kw_only=True):
    """All users."""

    names: list[Name]


class NameChanged(Struct, kw_only=True):
    """A changed user, with its new token if it got one. Members in `unconfirmed` may not enforce it yet."""

    name: str
    token: str | UnsetType = UNSET
    id: str | UnsetType = UNSET
    expires: Number | UnsetType = UNSET
    unconfirmed: list[str]


class RoleRules(Struct, kw_only=True, forbid_unknown_fields=True):
    """A role's permissions. `read` and `write` list keys, or prefixes followed by `*`."""

    read: list[str] = []
    write: list[str] = []


class Role(RoleRules, kw_only=True):
    """A role and its users.

    `ranges` describes key ranges granted through etcd's API that no key pattern can express.
    """

    role: str
    admin: bool
    ranges: list[str]
    users: list[str]


class Roles(Struct, kw_only=True):
    """All roles."""

    roles: list[Role]


class RoleChanged(Struct, kw_only=True):
    """The result of changing a role's permissions or users. Members in `unconfirmed` may not enforce it yet."""

    role: str
    unconfirmed: list[str]


class Exchanged(Struct, kw_only=True):
    """A token issued in exchange for an external credential. `expires` is in seconds since 1970."""

    name: str
    token: str
    expires: Number


class Checked(Struct, kw_only=True):
    """The result of a successful dry run: this node's write checks, none of which rejects the transaction."""

    checks: list[str]


class Caller(Struct, kw_only=True):
    """The caller's user and permissions.

    `name` is empty for a token file or an open listener. An admin may do everything, regardless of `read` and
    `write`. `expires`: the expiry of the token in use, in seconds since 1970.
    """

    name: str
    admin: bool
    metrics: bool
    backup: bool
    read: list[str]
    write: list[str]
    expires: Number | None
    limits: Limits | UnsetType = UNSET
    roles: list[str] | UnsetType = UNSET


class Allowed(Struct, kw_only=True):
    """Whether a user has a permission, and which key pattern or role grants it."""

    allowed: bool
    rule: str
    role: str | UnsetType = UNSET


class Health(Struct, kw_only=True):
    """The health of the node, in etcd's format."""

    health: Literal["true", "false"]
    reason: str | UnsetType = UNSET


class Version(Struct, kw_only=True):
    """The versions of the release and the API."""

    version: str
    api: str


class Leading(Struct, kw_only=True):
    """Whether this node is the leader, and the leader's address."""

    is_leader: bool
    leader_addr: str


class Problem(Struct, kw_only=True):
    """Why a request failed (RFC 9457), and whether the requested change was applied."""

    type: str
    title: str
    status: int
    code: str
    detail: str
    outcome: Literal["not_applied", "unknown"]
    retryable: bool
    line: Number | UnsetType = UNSET
    written: Number | UnsetType = UNSET
    remembered_s: Number | UnsetType = UNSET
    name: str | UnsetType = UNSET
    right: str | UnsetType = UNSET
    rule: str | UnsetType = UNSET


Status = dict[str, Any]
