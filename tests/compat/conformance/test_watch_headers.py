"""The revision in the header of a watch's responses, in etcd, in kvstore and behind a relay."""

from kvstore.pb import etcdserverpb_pb2 as pb


def test_header_revision_never_decreases(cluster):
    """The header of `created` has the current revision. Later responses with past events must not have a lower header
    revision.
    """
    calls = cluster.members[0].calls
    for key in [b"watched"] * 5 + [b"other"]:
        calls.put(key)
    create = pb.WatchCreateRequest(key=b"watched", start_revision=3)
    watch = calls.stream("Watch/Watch", pb.WatchRequest(create_request=create))
    created, history = next(watch.responses), next(watch.responses)
    assert created.created and created.header.revision == history.header.revision == 7
    assert [event.kv.mod_revision for event in history.events] == [3, 4, 5, 6]
    calls.put(b"watched")
    live = next(watch.responses)
    assert (live.header.revision, [event.kv.mod_revision for event in live.events]) == (8, [8])
    watch.close()
