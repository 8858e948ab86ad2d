"""--discovery-srv: reads the members of a new cluster from a domain's SRV records instead of --initial-cluster."""

from dataclasses import replace
from urllib.parse import urlsplit

from kvstore import log
from kvstore.member.settings.config import Config, ConfigError
from kvstore.member.settings.initial_cluster import same_addresses
from kvstore.shared import srv_records


def resolve_members(config: Config) -> Config:
    """Returns the configuration with the initial cluster from DNS if --discovery-srv is set. The lookup blocks. Raises
    ConfigError."""
    if not config.discovery_srv or config.initial_cluster_text:
        return config
    urls, errors = srv_records.lookup(config.discovery_srv, config.discovery_srv_name, "server")
    if not urls:
        raise ConfigError(f"--discovery-srv: no member in DNS ({'; '.join(errors)})")
    own_urls = [str(url) for url in config.initial_advertise_peer_urls]
    is_own = [any(same_addresses([url], [own_url]) for own_url in own_urls) for url in urls]
    if not any(is_own):
        raise ConfigError(
            f"--discovery-srv: this member is not in DNS: none of {', '.join(urls)} is one of its "
            f"--initial-advertise-peer-urls={','.join(own_urls)}"
        )
    log.info("found the members in DNS", domain=config.discovery_srv, urls=urls)
    member_entries = [
        f"{config.name if is_own_url else urlsplit(url).netloc}={url}"
        for url, is_own_url in zip(urls, is_own)
    ]
    return replace(config, initial_cluster_text=",".join(member_entries))
