"""The text form of a join token: one line that needs no quoting in a shell or in YAML. Pure."""

import base64
import contextlib
import zlib
from dataclasses import dataclass, field

from kvstore.hosts.records import PLAIN, HostsError, Record

PREFIX = "kvjoin1."
BYTES_MAX = 1 << 20
"""The limit for a decompressed token, which is far above the size of any certificate chain."""


@dataclass(frozen=True)
class Token(Record):
    """A client certificate that can only enroll hosts. `role` and `expires_s` merely inform the holder: the cluster
    goes by its own record of the token."""

    id: str = ""
    cluster_uid: str = ""
    role: str = PLAIN
    expires_s: int = 0  # Unix time
    seeds: tuple[str, ...] = ()  # client URLs
    trusted: str = ""  # PEM, like the next two fields
    certificate: str = ""
    key: str = field(default="", repr=False)
    generation: int = 0  # of the cluster that created the token; 0 in the tokens of 0.3.0

    def text(self) -> str:
        return PREFIX + base64.urlsafe_b64encode(zlib.compress(self.encode(), 9), padded=False).decode()

    @classmethod
    def parse(cls, text: str) -> Token:
        """Returns the token in `text`, ignoring white space. Raises HostsError, which never quotes the text."""
        text, inflater = "".join(text.split()), zlib.decompressobj()
        with contextlib.suppress(ValueError, zlib.error):
            packed = base64.urlsafe_b64decode(text.removeprefix(PREFIX))
            token = cls.decode(inflater.decompress(packed, BYTES_MAX))
            is_complete = all(value for name, value in vars(token).items() if name != "generation")
            if text.startswith(PREFIX) and inflater.eof and is_complete:
                return token
        raise HostsError(
            f'invalid join token: expected the whole line from `kvctl host token`, which starts with "{PREFIX}"'
        )
