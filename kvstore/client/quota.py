"""The client's methods for quotas on prefixes."""

from dataclasses import dataclass, fields

from kvstore.client.arguments import to_bytes
from kvstore.client.requests import Key
from kvstore.client.rpc import methods
from kvstore.client.rpc.caller import CallerMethods
from kvstore.pb import quota_pb2 as pb


@dataclass(frozen=True)
class Quota:
    """The limits and usage of a prefix. A limit of 0 means unlimited. `used_keys` is the number of existing keys, and
    `used_bytes` is the total size of their names and values."""

    prefix: bytes
    bytes_max: int
    keys_max: int
    qps_max: int
    used_bytes: int
    used_keys: int


class QuotaMethods(CallerMethods):
    """The quota methods of Client. A write that exceeds a quota raises QuotaExceeded and has no effect."""

    async def quota_set(
        self,
        prefix: Key,
        *,
        bytes_max: int | None = None,
        keys_max: int | None = None,
        qps_max: int | None = None,
    ) -> Quota:
        """Sets limits on the keys that begin with `prefix`. `bytes_max` limits the total size of keys and values,
        `keys_max` the number of keys, and `qps_max` the requests per second. None keeps the current limit, and 0
        removes it. Raises `InvalidRequest` if no limit would remain."""
        request = pb.QuotaSetRequest(
            prefix=to_bytes(prefix), bytes_max=bytes_max, keys_max=keys_max, qps_max=qps_max
        )
        return _quota((await self.caller.write(methods.QUOTA_SET, request)).quota)

    async def quota(self, prefix: Key) -> Quota:
        """Returns the quota of a prefix with its current usage. Raises `QuotaNotFound` if the prefix has none."""
        response = await self._read(methods.QUOTA_GET, prefix=to_bytes(prefix))
        return _quota(response.quota)

    async def quotas(self) -> list[Quota]:
        """Returns all quotas, ordered by prefix. If authentication is enabled, the list includes only prefixes that the
        user may read."""
        response = await self._read(methods.QUOTA_LIST)
        return [_quota(quota) for quota in response.quotas]

    async def quota_remove(self, prefix: Key) -> Quota:
        """Removes and returns the quota of a prefix. Raises `QuotaNotFound` if the prefix has none."""
        request = pb.QuotaRemoveRequest(prefix=to_bytes(prefix))
        return _quota((await self.caller.write(methods.QUOTA_REMOVE, request)).quota)


def _quota(message: pb.PrefixQuota) -> Quota:
    return Quota(**{field.name: getattr(message, field.name) for field in fields(Quota)})
