"""kvstore/member/server/startup/bootstrap.py: joining a cluster in which some members lag."""

import pytest

from kvstore.member.server.fatal import MemberFailed
from kvstore.member.server.startup import bootstrap
from kvstore.member.settings import config
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import PeerWelcome

OWN_URL = "http://127.0.0.1:1"
# ADDED is the joining member. OLD is a removed member that had the same URL.
ADDED, OLD = Member(ID=7, peerURLs=[OWN_URL]), Member(ID=3, name="new", peerURLs=[OWN_URL])
OTHER = Member(ID=1, name="a", peerURLs=["http://127.0.0.1:2"])


@pytest.fixture
def join(monkeypatch):
    async def join(*member_lists):
        """Returns the new member's ID. Each argument is one peer's member list, or None if that peer is down."""
        urls = [f"http://127.0.0.1:{number}" for number in range(2, 2 + len(member_lists))]

        async def probe(url, *_):
            members = member_lists[urls.index(url)]
            return None if members is None else PeerWelcome(cluster_id=9, members=members)

        monkeypatch.setattr(bootstrap, "probe", probe)
        monkeypatch.setattr(bootstrap, "LAG_TIMEOUT_S", 0.0)
        cluster = ",".join(f"m{number}={url}" for number, url in enumerate(urls))
        flags = ["--name=new", f"--initial-advertise-peer-urls={OWN_URL}", "--initial-cluster-state=existing"]
        settings = config.load([*flags, f"--initial-cluster={cluster},new={OWN_URL}"], {})
        return (await bootstrap.join_cluster(settings, None)).member_id

    return join


@pytest.mark.parametrize("lagging", [[OTHER], [OTHER, OLD]], ids=["not listed yet", "its predecessor"])
async def test_the_member_list_of_a_lagging_peer_is_not_used(join, lagging):
    assert await join(lagging, None, [OTHER, ADDED]) == ADDED.ID


async def test_a_member_that_has_started_before_is_refused(join):
    """The member is rejected even if a lagging peer does not know that it has started."""
    started = Member(ID=ADDED.ID, name="new", peerURLs=[OWN_URL])
    with pytest.raises(MemberFailed, match="bootstrapped"):
        await join([OTHER, ADDED], [OTHER, started])
