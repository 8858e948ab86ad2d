"""Applies requests to a state machine as if they came from etcd's log."""

from kvstore.backup.replay_etcd import translate
from kvstore.pb.etcdlog_pb2 import Entry, Request, RequestHeader


class Log:
    """Each call appends an entry to etcd's log, and applies it."""

    def __init__(self, machine):
        self.machine = machine
        self.index = 0

    def __call__(self, name, message, user="", revision=None):
        """Applies a request, and returns the store's revision. `name` is the request's field in etcd's log entry.
        `revision` is the auth revision in its header, and defaults to the current auth revision."""
        self.index += 1
        auth_revision = self.machine.auth.revision if revision is None else revision
        header = RequestHeader(username=user, auth_revision=auth_revision if user else 0)
        request = Request(header=header, **{name: message.SerializeToString()})
        entry = Entry(index=self.index, term=1, data=request.SerializeToString())
        self.machine.apply(self.index, 1, translate(entry, 2).data)
        return self.machine.revision
