"""-w protobuf: the serialized response. Several messages follow each other without a separator. For leases,
etcdctl prints only the response header, and so does kvctl."""

from typing import Any

from kvstore.cli import output


class Printer(output.Printer):
    """--hex has no effect."""

    def message(self, response: Any) -> bytes:
        wire: bytes = response.SerializeToString(deterministic=True)
        return wire

    def _header(self, response: Any, **options: Any) -> bytes:
        return self.message(response.header)

    lease_grant = lease_keep_alive = lease_list = lease_time_to_live = _header
