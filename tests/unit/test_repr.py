"""Objects that are often inspected in a debugger have an informative repr()."""

from kvstore.member.state.watch.watcher import Watcher
from tests.unit.raft.scripted_cluster import ScriptedCluster
from tests.unit.wire.peer import CHAT, Peer


def test_a_raft_node_and_a_follower():
    cluster = ScriptedCluster()
    cluster.elect(1)
    raft = cluster.nodes[1]
    assert repr(raft) == "<Raft n1@1 leader leader=1 last=1@1 committed=1>"
    assert repr(raft.progress[2]) == "<Progress replicate match=1 next=2>"


def test_a_connection_and_its_streams():
    peer = Peer()
    peer.open(1, CHAT)
    assert repr(peer.connection) == "<Connection from unknown streams=1 closing=False>"
    assert repr(peer.service.chats[0].call) == "<Stream 1 /test.Test/Chat open pending=0>"


def test_a_watcher():
    watcher = Watcher(b"a", b"c", 7, no_put=False, no_delete=False, prev_kv=False, sink=print)
    assert repr(watcher) == "<Watcher b'a'..b'c' live next_revision=7>"
