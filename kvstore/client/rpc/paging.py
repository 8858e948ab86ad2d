"""Sizes pages by bytes, although a Range request can limit only the number of keys."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol

from kvstore.client.errors import ClientError

PAGE_BYTES = 4 << 20
"""The intended bytes of keys and values per page. Even a member with the lowest memory limit can send responses of this
size."""
FIRST_PAGE_KEYS = 16
"""The number of keys in the first page. Even if each value has 1 MB, a member with 128 MiB of memory can serve the
page."""
RESPONSE_TOO_LARGE = "kvstore: the response needs more than"


class Pair(Protocol):
    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...


class Page(Protocol):
    @property
    def kvs(self) -> Sequence[Pair]: ...
    @property
    def more(self) -> bool: ...


class PageSize:
    """The number of keys to request next, which adapts to the size of the previous page."""

    def __init__(self, keys_max: int, first_keys: int = FIRST_PAGE_KEYS) -> None:
        self.keys = min(first_keys, keys_max)
        self._keys_max = keys_max

    def fit(self, pairs: Sequence[Pair | None]) -> None:
        """Adapts to a page that was read. None stands for a missing key."""
        size = sum(len(pair.key) + len(pair.value) for pair in pairs if pair is not None)
        # Gradual growth limits the number of rejected requests if small and large values alternate.
        self.keys = max(1, min(self._keys_max, 4 * self.keys, len(pairs) * PAGE_BYTES // max(size, 1)))

    def shrink(self, error: ClientError) -> bool:
        """Reduces the size if the member or the client rejected a response as too large. Returns whether the request
        should be repeated."""
        is_too_large = error.message.startswith(RESPONSE_TOO_LARGE) or "larger than max" in error.message
        if not is_too_large or self.keys <= 1:
            return False
        self.keys = min(FIRST_PAGE_KEYS, self.keys // 2)
        return True


async def read_pages[AnyPage: Page](
    read: Callable[[bytes, int], Awaitable[AnyPage]], start: bytes, size: PageSize
) -> AsyncIterator[AnyPage]:
    """Yields the pages of a range that begins at `start`. `read` receives the first key and the limit of a page."""
    while True:
        try:
            page = await read(start, size.keys)
        except ClientError as error:
            if size.shrink(error):
                continue
            raise
        yield page
        if not page.more:
            return
        start = page.kvs[-1].key + b"\0"
        size.fit(page.kvs)
