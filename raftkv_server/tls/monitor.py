"""Watches all TLS files of a node, for `raftkv config check` and for the node's log, status, alarms and metrics.

A certificate is checked only when a connection begins. A cluster therefore runs on after its certificates have
expired, until a member reconnects, and so the expiry has to be announced in advance.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv_core.addresses import Address
from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities, config_finding, listeners
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_core.values import Finding
from raftkv_server.tls.files import LISTENER_KEYS, MEMBER_KEYS, TlsFiles
from raftkv_server.tls.reloading import Reloading

if TYPE_CHECKING:
    from raftkv_server.tls.inspection import Inspection

__all__ = ["TlsMonitor"]

AUTHORITY_NOTICE_S: Final = 14 * 86_400
"""Minimum warning time before a CA expires, because no tool renews a CA as it does a short-lived certificate."""
LOG_INTERVAL_S: Final = 3_600.0


class TlsMonitor:
    """Monitors all of a node's TLS files for expiry and defects.

    It finds them in any plugin's table by the keys of `ListenerSettings` and `MemberTlsSettings`.
    """

    def __init__(self, config: Config, registry: Registry, now_s: Callable[[], float] = time.time) -> None:
        self._config = config
        self._now_s = now_s
        self._files: dict[str, Reloading[Inspection | str]] = {}
        self._errors: dict[str, str] = {}
        """Why the present files are unusable, by table."""
        self._inspections: dict[str, Inspection] = {}
        """The inspection results of the files in use, by table."""
        self._shares_authority: list[str] = []
        """The transports whose clients have certificates that the members trust too."""
        self._consensus_table = f"consensus.{config.consensus.name}"
        self._logged_at: dict[str, float] = {}
        node = config.node
        member_hosts = _hosts([config.cluster.members.get(node.id) or node.raft_advertise or node.raft_bind])
        self._member_encryption = self._monitor_member_files(registry, member_hosts)
        self._clients_have_tls = self._monitor_listener_files(registry, member_hosts)

    def _monitor_member_files(self, registry: Registry, member_hosts: list[str]) -> str:
        """Start monitoring the TLS files for traffic between members; return how that traffic is protected."""
        if "replicated" not in capabilities(self._config, registry):
            return "none"
        settings = self._config.consensus.settings
        has_tls = self._monitor_files(self._consensus_table, settings, MEMBER_KEYS, member_hosts)
        if settings.get("tls_accept_clear_text"):
            return "both"
        return "tls" if has_tls else "clear"

    def _monitor_listener_files(self, registry: Registry, member_hosts: list[str]) -> bool:
        """Start monitoring the TLS files of each transport's listeners; return whether any transport uses TLS."""
        any_has_tls = False
        all_listeners = listeners(self._config, registry)
        for transport in self._config.transports:
            its_listeners = [listener for name, listener in all_listeners if name == transport.name]
            advertised_hosts = _hosts(each.advertise for each in its_listeners)
            hosts = advertised_hosts or _client_hosts([each.bind for each in its_listeners], member_hosts)
            if self._monitor_files(f"transport.{transport.name}", transport.settings, LISTENER_KEYS, hosts):
                any_has_tls = True
        return any_has_tls

    def _monitor_files(self, table: str, settings: Mapping[str, Any], keys: TlsFiles, hosts: list[str]) -> bool:
        """Start monitoring the TLS files of a configuration table; return False if it names none."""
        files = TlsFiles(*(settings.get(key) or "" for key in keys))
        if not (files.certificate and files.key):
            return False
        self._files[table] = Reloading(files, partial(_inspect, files, keys, hosts))
        self._reload(table)
        return True

    def _reload(self, table: str) -> bool:
        """Reload a configuration table's TLS files; return whether they have changed and are valid."""
        found = self._files[table].current()
        if isinstance(found, str):
            self._errors[table] = found
            return False

        self._errors.pop(table, None)
        before = self._inspections.get(table)
        self._inspections[table] = found
        members = self._inspections.get(self._consensus_table)
        if found is not before and members:
            self._shares_authority = [
                name
                for name, each in self._inspections.items()
                if each is not members and members.trusts_peers_of(each)
            ]
        return found is not before

    def poll(self, logger: Any) -> None:
        """Reload the TLS files of each configuration table. Log new files, and each problem once per interval."""
        for table in self._files:
            was_replaced = self._reload(table)
            if was_replaced:
                expiry_dates = map(_date, self._inspections[table].ends.values())
                logger.info("new TLS files are in use", table=table, expires=min(expiry_dates, default=""))

        now = self._now_s()
        problems = [finding.summary for finding in self.findings()]
        problems += [f"[{table}] {error}" for table, error in self._errors.items()]
        # Forgetting old entries makes a lasting problem be logged again.
        self._logged_at = {text: at for text, at in self._logged_at.items() if now - at < LOG_INTERVAL_S}
        for problem in problems:
            if problem not in self._logged_at:
                self._logged_at[problem] = now
                logger.warning(problem)

    def _expiries(self) -> Iterator[tuple[str, float]]:
        return (
            (f"{table}.{key}", end) for table, found in self._inspections.items() for key, end in found.ends.items()
        )

    def _expiring(self) -> Iterator[tuple[str, float]]:
        """Yield (setting, expiry time) for each certificate or CA that has expired or expires soon."""
        notice_s = self._config.security.certificate_notice_s
        for setting, end in self._expiries():
            is_authority = setting.endswith((MEMBER_KEYS.authority, LISTENER_KEYS.authority))
            if end - self._now_s() < (max(notice_s, AUTHORITY_NOTICE_S) if is_authority else notice_s):
                yield setting, end

    def expired(self) -> list[str]:
        """Describe each certificate and CA that has expired."""
        return [
            f"TLS: {setting} expired on {_date(end)}, so new connections fail; replace it, no restart is needed"
            for setting, end in self._expiries()
            if end <= self._now_s()
        ]

    def findings(self) -> Iterator[Finding]:
        """Yield alarms for certificates that have expired, expire soon or cannot be loaded; warnings for other
        faults.
        """
        remedy = "Replace the files; no restart is needed. If `raftkv init` made them, it also renews them"
        alarm = partial(
            Finding, "certificates", remedy=remedy, command="raftkv init FOLDER --renew", listed_in="alarms"
        )
        yield from (alarm("critical", summary) for summary in self.expired())
        yield from (alarm("warning", summary) for summary in self._due_for_replacement())
        yield from map(config_finding, self._risks())
        if self._member_encryption == "clear" and self._clients_have_tls:
            yield self._members_in_clear()

    def _members_in_clear(self) -> Finding:
        """Build the finding for a cluster whose clients use TLS while its members do not."""
        engine_supports_tls = MEMBER_KEYS.certificate in self._config.consensus.settings
        remedy = (
            f"set {', '.join(MEMBER_KEYS)} in [{self._consensus_table}]"
            if engine_supports_tls
            else "keep them on a private network"
        )
        finding = config_finding(
            f"TLS: clients use it, but members send keys and values to each other in clear text; {remedy}"
        )
        is_local = Address.parse(self._config.node.raft_bind).is_loopback
        return finding if is_local else finding._replace(check="clear_text")

    def _due_for_replacement(self) -> list[str]:
        soon = [
            f"TLS: {setting} expires on {_date(end)}; replace it, no restart is needed"
            for setting, end in self._expiring()
            if end > self._now_s()
        ]
        unusable = [
            f"TLS: the files of {table} are unusable, so the previous ones stay in use until the node restarts; "
            "`raftkv config check` says why"
            for table in self._errors
        ]
        return soon + unusable

    def _risks(self) -> list[str]:
        """Describe certificate defects, and settings that leave peer traffic unprotected."""
        found = [f"TLS: {table}.{fault}" for table, each in self._inspections.items() for fault in each.faults]
        found += [
            f"TLS: the certificate of {table} is not valid before {_date(each.begins)}; check this machine's clock"
            for table, each in self._inspections.items()
            if each.begins > self._now_s()
        ]
        if self._member_encryption == "both":
            found.append(
                f"TLS: {self._consensus_table}.tls_accept_clear_text lets members talk in clear text; once all of "
                "them have certificates, remove it and restart them one by one"
            )
        if not self._config.cluster.secret_file:
            found += [
                f"TLS: members trust the CA in {table}.{LISTENER_KEYS.authority}, so a client's certificate may pass "
                "as a member's and bypass all permissions; use separate CAs, or set cluster.secret_file"
                for table in self._shares_authority
            ]
        if self._config.cluster.previous_secret_file:
            found.append(
                "cluster.previous_secret_file still admits members with the old secret; once all of them have the "
                "new one, remove it and restart them one by one"
            )

        return found

    def metrics(self) -> dict[str, int | float]:
        """Return the seconds until the first certificate expires, and how many are expiring; {} without TLS."""
        ends = [end for _, end in self._expiries()]
        if not ends:
            return {}
        left_s = int(min(ends) - self._now_s())
        return {"certificate_left_seconds": left_s, "certificates_ending": len([*self._expiring()])}

    def status(self) -> dict[str, Any]:
        """Return the `tls` field of the node's status.

        `members` is "tls", "both", "clear", or "none" without replication.
        """
        return {
            "members": self._member_encryption,
            "certificates": [
                {"setting": setting, "expires": int(end), "left_s": int(end - self._now_s())}
                for setting, end in self._expiries()
            ],
        }


def _inspect(files: TlsFiles, keys: TlsFiles, hosts: list[str]) -> Inspection | str:
    """Inspect TLS files, returning an error message instead of raising: the listeners keep their old files."""
    from raftkv_server.tls.inspection import inspect_files  # noqa: PLC0415 - large, and only needed with TLS

    try:
        return inspect_files(files, keys, hosts)
    except ConfigError as error:
        return str(error)


def _hosts(addresses: Iterable[str]) -> list[str]:
    """Return the distinct hosts of the addresses, skipping wildcards and Unix sockets."""
    parsed = [Address.parse(address) for address in addresses if address]
    return list(dict.fromkeys(each.host for each in parsed if each.port != -1 and not each.is_wildcard))


def _client_hosts(binds: list[str], own: list[str]) -> list[str]:
    """Return the host names that clients may use for a transport without `advertise`.

    `own` holds the host name by which other members reach this node. The result is empty if the configuration does
    not reveal any usable name.
    """
    hosts = [*_hosts(binds), *own]
    remote = [host for host in hosts if not Address(host, 0).is_loopback]
    is_local = all(Address.parse(bind).is_loopback for bind in binds)
    return list(dict.fromkeys([*hosts, "localhost"] if is_local else remote))


def _date(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
