"""Group membership: each member publishes a value, and leaves the group when its lease expires."""

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.recipes.registration import Registration
from kvstore.client.recipes.view import View
from kvstore.client.results import KeyValue
from kvstore.client.rpc._hints import takes_seconds
from kvstore.client.values import ValueClient
from kvstore.shared.lock_keys import key_of


class Group:
    """A group whose members are stored as keys `name/member`, each with a lease. Keys without a lease are ignored,
    and so are the keys of locks and elections."""

    def __init__(self, client: ValueClient, name: str | bytes) -> None:
        self._client = client
        self._prefix = to_bytes(name) + b"/"

    @takes_seconds
    def join(self, member: str, value: str | bytes = b"", *, ttl_s: float = 10) -> GroupMember:
        """Returns a `GroupMember`. This process is a member for the duration of its `async with` block."""
        return GroupMember(self._client, self._prefix + to_bytes(member), to_bytes(value), ttl_s)

    async def members(self) -> dict[str, bytes]:
        """Returns a dict that maps each current member to its value."""
        result, start = await self._client.get(self._prefix, prefix=True), len(self._prefix)
        return {to_text(kv.key[start:]): kv.value for kv in result.kvs if _is_member(kv)}

    def view(self) -> View:
        """Returns a `View` of the members' keys, which is kept up to date in memory."""
        return View(self._client, self._prefix, _is_member)


def _is_member(kv: KeyValue) -> bool:
    """Returns whether the key has a lease, but is not named after that lease as the keys of other recipes are."""
    return kv.lease != 0 and not to_bytes(kv.key).endswith(key_of(b"/", kv.lease))


class GroupMember(Registration):
    """This process's membership in a group. If the store is unreachable for longer than the lease's TTL, the process
    drops out of the group. It rejoins automatically when the store is reachable again. Closing the client or
    exiting the process leaves the group immediately. Namesakes, `start()` and `status` work as for a `Registration`."""

    _without_lease = "exists but is not a member: it has no lease"
    _unused = "never joined its group: use `with group.join(name):` (or `async with`), or start()"
