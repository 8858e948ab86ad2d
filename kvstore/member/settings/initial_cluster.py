"""--initial-cluster: the members of a new cluster. The flag is used only at a member's first start. Later the member's
identity is in its data directory, and the other members' addresses are in the replicated list.

IDs are computed as in etcd, so that kvstore and etcd produce the same IDs. A member ID is the first eight bytes of the
SHA-1 of the member's sorted peer URLs and the cluster token. A cluster ID is computed in the same way from the sorted
member IDs. As in etcd 3.5.1, the default member is 8e9e05c52164694d in cluster cdf818194e3a8c32."""

import socket
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence

from kvstore.member.settings.values import ConfigError, Url, parse_url

FOUNDERS_MAX = 7  # the most members that a new cluster can start with; all of them are voters
Resolve = Callable[[str], frozenset[str]]
try:  # _sha1 avoids the memory cost of hashlib, which an idle member does not otherwise import.
    from _sha1 import sha1  # type: ignore[import-not-found]
except ImportError:
    from hashlib import sha1


def parse(text: str) -> dict[str, tuple[str, ...]]:
    """Returns the peer URLs by name. Members that have not started have the name "", as in the output of `member add`.
    Raises ConfigError."""
    cluster: dict[str, list[str]] = {}
    for part in filter(None, map(str.strip, text.split(","))):
        name, equals, url = part.partition("=")
        if not equals:
            raise ConfigError(f"error setting up initial cluster: expected NAME=URL, got '{part}'")
        try:
            parsed_url = parse_url(url)
        except ValueError as error:
            raise ConfigError(f"error setting up initial cluster: {error}") from None
        cluster.setdefault(name, []).append(str(parsed_url))
    all_urls = [url for urls in cluster.values() for url in urls]
    if len(set(all_urls)) != len(all_urls):
        raise ConfigError("error setting up initial cluster: duplicate urls in the initial cluster")
    return {name: tuple(urls) for name, urls in cluster.items()}


def check(
    name: str, cluster: Mapping[str, Sequence[str]], advertised: Iterable[Url], *, is_new: bool = True
) -> None:
    """Raises ConfigError if the cluster does not include this member, lists different addresses for it, or is new and
    has more than FOUNDERS_MAX members."""
    if name not in cluster:
        raise ConfigError(
            f'couldn\'t find local name "{name}" in the initial cluster configuration: --name must be one of '
            f"{', '.join(cluster) or 'those in --initial-cluster'}"
        )
    advertised_urls = [str(url) for url in advertised]
    if not same_addresses(cluster[name], advertised_urls):
        raise ConfigError(
            f"--initial-cluster has {name}={','.join(sorted(cluster[name]))} but missing from "
            f"--initial-advertise-peer-urls={','.join(sorted(advertised_urls))}"
        )
    if is_new and len(cluster) > FOUNDERS_MAX:
        raise ConfigError(
            f"--initial-cluster lists {len(cluster)} members of a new cluster; at most {FOUNDERS_MAX} are supported"
        )


def addresses(host: str) -> frozenset[str]:
    """Returns the addresses of a host name, or an empty set if it cannot be resolved."""
    try:
        return frozenset(
            str(address[0]) for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        )
    except OSError, UnicodeError:
        return frozenset()


def same_addresses(some: Iterable[str], others: Iterable[str], resolve: Resolve = addresses) -> bool:
    """Returns whether two lists of URLs refer to the same addresses after host names are resolved."""
    left, right = set(some), set(others)
    left, right = left - right, right - left
    if len(left) != len(right):
        return False
    unmatched_urls = [parse_url(url) for url in right]
    for one in map(parse_url, left):
        for other in unmatched_urls:
            has_same_scheme_and_port = (one.scheme, one.port) == (other.scheme, other.port)
            if has_same_scheme_and_port and resolve(one.host) & resolve(other.host):
                unmatched_urls.remove(other)
                break
        else:
            return False
    return True


def member_id(peer_urls: Sequence[str], token: str) -> int:
    text = "".join(sorted(peer_urls)) + token
    return int.from_bytes(sha1(text.encode()).digest()[:8], "big")


def cluster_id(member_ids: Iterable[int]) -> int:
    packed_ids = b"".join(struct.pack(">Q", node_id) for node_id in sorted(member_ids))
    return int.from_bytes(sha1(packed_ids).digest()[:8], "big")


def varied_cluster_id(derived_id: int, random_bits: int) -> int:
    """Returns the ID of a cluster that one member founds. Its lower half is random, so that clients notice a store that
    was wiped. Its upper half is that of `derived_id`, for have_same_founder()."""
    return derived_id ^ (random_bits & 0xFFFF_FFFF)


def have_same_founder(cluster_id: int, other_id: int) -> bool:
    """Returns whether two clusters were founded with the same peer URLs and token."""
    return cluster_id >> 32 == other_id >> 32


def initial_members(cluster: Mapping[str, Sequence[str]], token: str) -> dict[str, int]:
    """Returns the member IDs by name, given the peer URLs by name."""
    return {name: member_id(urls, token) for name, urls in cluster.items()}
