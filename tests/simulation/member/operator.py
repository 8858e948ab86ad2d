"""The operator changes the membership at random: it adds, promotes and removes members and changes their URLs, with the
RPCs that etcdctl makes. An added member may start late or never, and a removed one may be started again.

The operator has a dedicated random generator, so that it does not change the rest of a schedule.
"""

from random import Random

from kvstore.pb import etcdserverpb_pb2 as pb

MEMBERS_MAX = 6


class Operator:
    """Sends membership RPCs at random times. `cluster` is the Schedule, which starts members and tracks their URLs."""

    def __init__(self, simulator, cluster, servers, seed):
        self._simulator = simulator
        self._cluster = cluster
        self._servers = servers
        self._random = Random(f"{seed} operator")
        self._stopped = False
        self._url_count = 0
        self.added = 0
        self.removed = 0

    def start(self):
        self._stopped = False
        self._simulator.schedule(self._random.uniform(0, 0.5), self._step)

    def stop(self):
        self._stopped = True

    def _step(self):
        if self._stopped:
            return
        self._random.choice((self._add, self._add, self._remove, self._update, self._promote))()
        self._simulator.schedule(self._random.uniform(0.05, 0.8), self._step)

    def _call(self, method, request, on_reply):
        member_id = self._random.randint(1, self._servers.count)
        self._servers.unary(
            member_id, f"/etcdserverpb.Cluster/{method}", request.SerializeToString(), on_reply
        )

    def _url(self):
        self._url_count += 1
        return f"http://added{self._url_count}:2380"

    def _add(self):
        if len(self._cluster.member_list()) >= MEMBERS_MAX:
            return
        request = pb.MemberAddRequest(peerURLs=[self._url()], isLearner=self._random.random() < 0.2)
        # Operators also add members with a wrong URL, or long before they start them.
        will_start = self._random.random() < 0.7
        after_s = self._random.uniform(0, 1)

        def on_reply(reply):
            if reply.error:
                return
            self.added += 1
            member = pb.MemberAddResponse.FromString(reply.message).member
            assert member.isLearner == request.isLearner, str(member)
            if will_start:
                self._simulator.schedule(after_s, lambda: self._cluster.join(member.ID))

        self._call("MemberAdd", request, on_reply)

    def _any_member(self):
        """Returns the ID of a random member, or 0 if there is none. The last founding member is never chosen, because
        clients connect only to founding members."""
        candidates = sorted(self._cluster.member_list())
        founders = [each for each in candidates if each <= self._servers.count]
        if len(founders) == 1:
            candidates.remove(founders[0])
        return self._random.choice(candidates) if candidates else 0

    def _remove(self):
        def on_reply(reply):
            self.removed += not reply.error

        if member_id := self._any_member():
            self._call("MemberRemove", pb.MemberRemoveRequest(ID=member_id), on_reply)

    def _update(self):
        """Changes the URL of a member to an unreachable URL, or back to a reachable one."""
        is_right = self._random.random() < 0.5

        def on_reply(reply):
            if not reply.error:
                self._cluster.set_url(member_id, is_right=is_right)

        if member_id := self._any_member():
            request = pb.MemberUpdateRequest(ID=member_id, peerURLs=[self._url()])
            self._call("MemberUpdate", request, on_reply)

    def _promote(self):
        if member_id := self._any_member():
            self._call("MemberPromote", pb.MemberPromoteRequest(ID=member_id), lambda reply: None)
