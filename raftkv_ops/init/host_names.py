"""Validates host names and addresses by syntax only, since this machine may be unable to resolve them."""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError

__all__ = ["ANY_ADDRESS", "address", "check_together", "ip_of", "is_loopback", "parse_host", "parse_hosts"]

ANY_ADDRESS: Final = "0.0.0.0"  # noqa: S104 - every listener has TLS and asks for a credential
_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_NAME_LENGTH_MAX: Final = 253

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


def parse_hosts(text: str) -> list[str]:
    """Split a list at its commas. Raises ConfigError for a bad host, or hosts that cannot form a cluster."""
    hosts = [parse_host(each) for each in text.split(",")]
    for host, count in Counter(hosts).items():
        if count > 1:
            raise ConfigError(
                f"host {host} is listed {count} times, but each node needs its own. "
                "For a trial on one machine, use 127.0.0.2,127.0.0.3,127.0.0.4"
            )
    check_together(hosts)
    return hosts


def parse_host(text: str) -> str:
    """Return a name in lower case, or an IP address in its shortest form. Raises ConfigError with the cause."""
    host = text.strip()
    is_bracketed = host.startswith("[") and host.endswith("]")
    ip = ip_of(host[1:-1] if is_bracketed else host)
    if ip is None:
        host = host.lower().removesuffix(".")
        problem = _find_problem_with_name(host)
    else:
        host = str(ip)
        problem = _find_problem_with_ip(ip)
    if problem:
        raise ConfigError(f"host {text!r} {problem}")
    return host


def check_together(hosts: Sequence[str]) -> None:
    """Raise ConfigError if some of the hosts could not reach the others."""
    local = [host for host in hosts if is_loopback(host)]
    remote = [host for host in hosts if host not in local]
    if local and remote:
        raise ConfigError(
            f"{remote[0]} could not reach {local[0]}, which is a loopback address; use loopback for all hosts or none"
        )
    if "localhost" in hosts and "127.0.0.1" in hosts:
        raise ConfigError(
            "each node needs its own host, but localhost and 127.0.0.1 are the same address; use 127.0.0.2"
        )


def ip_of(host: str) -> IpAddress | None:
    """Return the IP address; None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    return Address(host, 0).is_loopback


def address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _find_problem_with_ip(ip: IpAddress) -> str:
    if ip.is_unspecified or ip.is_multicast or str(ip) == "255.255.255.255":
        return "is not the address of one machine; give the address at which the others reach it"
    if isinstance(ip, ipaddress.IPv6Address) and (ip.scope_id or ip.is_link_local):
        return "is valid only with the name of a network device, which no certificate can hold; use another address"
    return ""


def _find_problem_with_name(name: str) -> str:
    """Return what is wrong with a host name, as the end of a sentence; "" if it is valid."""
    labels = name.split(".")
    faults = (
        (not name, "is empty; separate the hosts by single commas"),
        ("/" in name or "@" in name, "must be a name or an IP address alone, without a scheme, user or path"),
        (re.search(r"\s", name), "contains a space; separate the hosts by commas"),
        (re.fullmatch(r"(\[.*\]|[^:]*):\d*", name), "has a port; leave it out, and move all ports with --http-port"),
        (":" in name or labels[-1].isdecimal(), "is not a valid IP address"),
        (not name.isascii(), "is not ASCII; write it as DNS does, with xn--"),
        (len(name) > _NAME_LENGTH_MAX, f"is longer than the {_NAME_LENGTH_MAX} characters that a host name may have"),
        (
            not all(map(_LABEL.fullmatch, labels)),
            "is not a valid host name: each part between dots needs 1 to 63 letters, digits or inner dashes",
        ),
    )
    return next((fault for applies, fault in faults if applies), "")
