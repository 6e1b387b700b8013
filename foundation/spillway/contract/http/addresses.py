"""Decides which addresses the dispatcher may call. Pure.

Users enter URLs. Without this rule, a URL could make the dispatcher call what only its own network
reaches: its loopback, a database next door, a cloud's metadata service. That attack is called
server-side request forgery.

The rule is applied to the numeric address, at the moment of connecting. A check of the name would
not help, because the name may resolve to another address a moment later (DNS rebinding).
`special_host` only warns early, when a URL is entered.

Requests may go to addresses that the IANA registries of special-purpose addresses (RFC 6890 and its
successors) call globally reachable unicast. `ipaddress.is_global` would not do, because its answers
differ between patch releases of Python.
"""

from __future__ import annotations

import socket
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

_SPECIAL_V4 = tuple(
    (IPv4Network(network), name)
    for network, name in (
        ("0.0.0.0/32", "unspecified"),  # connects to this host
        ("0.0.0.0/8", "this network"),
        ("10.0.0.0/8", "private"),
        ("100.64.0.0/10", "shared (CGNAT)"),  # Alibaba Cloud's metadata service is in here
        ("127.0.0.0/8", "loopback"),
        ("168.63.129.16/32", "a metadata service"),  # Azure's, on a public address
        ("169.254.0.0/16", "link-local"),  # metadata services of most clouds
        ("172.16.0.0/12", "private"),
        ("192.0.0.0/24", "reserved"),  # Oracle Cloud's metadata service is in here
        ("192.0.2.0/24", "documentation"),
        ("192.88.99.0/24", "a 6to4 relay"),
        ("192.168.0.0/16", "private"),
        ("198.18.0.0/15", "benchmarking"),
        ("198.51.100.0/24", "documentation"),
        ("203.0.113.0/24", "documentation"),
        ("224.0.0.0/4", "multicast"),
        ("240.0.0.0/4", "reserved"),
    )
)

# The addresses of these IPv6 networks contain an IPv4 address, and are judged by that. Each network
# comes with the number of bits that follow the IPv4 address.
_EMBEDDING = (
    (IPv6Network("::ffff:0:0/96"), 0),  # IPv4-mapped: the kernel connects to the IPv4 address
    # NAT64 with the well-known prefix (RFC 6052): how networks of IPv6 alone reach IPv4.
    (IPv6Network("64:ff9b::/96"), 0),
    (IPv6Network("2002::/16"), 80),  # 6to4
)

_GLOBAL_V6 = IPv6Network("2000::/3")  # IANA has assigned global unicast addresses only here
_SPECIAL_V6 = tuple(
    (IPv6Network(network), name)
    for network, name in (
        ("::/128", "unspecified"),
        ("::1/128", "loopback"),
        ("64:ff9b:1::/48", "a local NAT64 prefix"),  # each network decides where it leads
        # Metadata services of AWS (fd00:ec2::254) and Google (fd20:ce::254), too.
        ("fc00::/7", "private"),
        ("fe80::/10", "link-local"),
        ("fec0::/10", "private"),
        ("ff00::/8", "multicast"),
        ("2001::/23", "reserved"),  # Teredo, ORCHID, benchmarking
        ("2001:db8::/32", "documentation"),
        ("3fff::/20", "documentation"),
    )
)


# Names that end in these lead to such addresses, wherever they resolve at all (RFC 6761, 6762,
# 8375; ICANN on .internal).
_SPECIAL_NAMES = (
    ("localhost", "loopback"),
    ("localhost.localdomain", "loopback"),
    ("ip6-localhost", "loopback"),
    ("local", "private"),
    ("internal", "private"),
    ("home.arpa", "private"),
)


def special(address: str) -> str | None:
    """Returns the kind of an address to which requests may go only with `allow_private_addresses`,
    or None for a public address.

    Args:
        address: a numeric IPv4 or IPv6 address as the socket library writes it, with or without a
            scope; anything else is "no address".
    """
    try:
        found = ip_address(address)
    except ValueError:
        return "no address"
    return _special_v4(found) if isinstance(found, IPv4Address) else _special_v6(found)


def _special_v4(address: IPv4Address) -> str | None:
    return next((name for network, name in _SPECIAL_V4 if address in network), None)


def _special_v6(address: IPv6Address) -> str | None:
    for network, bits in _EMBEDDING:
        if address in network:
            return _special_v4(IPv4Address(int(address) >> bits & 0xFFFFFFFF))
    for network, name in _SPECIAL_V6:
        if address in network:
            return name
    return None if address in _GLOBAL_V6 else "reserved"


def special_host(host: str) -> str | None:
    """Works as `special`, for the host of a URL as a user enters it. Returns None for a name that
    may lead anywhere."""
    name = host.lower().rstrip(".")
    for last, kind in _SPECIAL_NAMES:
        if name == last or name.endswith(f".{last}"):
            return kind
    try:
        return special(str(ip_address(name)))
    except ValueError:
        pass
    try:
        # "127.1", "0x7f000001": resolvers take them.
        return special(socket.inet_ntoa(socket.inet_aton(name)))
    except OSError, ValueError:  # the latter for a NUL
        return None
