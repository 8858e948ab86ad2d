"""Opens an archive (kvstore/member/archive) for reading, and chooses the history that a command refers to.

A *history* is one log with its base snapshots. A *store* is the data of one cluster, which can have several
histories, for example after encryption was turned on. Messages call a store a history too. A *span* is a base
snapshot and the gapless log that follows it. (`open_store` and `store_errors` refer to the object store that
holds the files.)
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from urllib.parse import urlsplit

from kvstore.catalog.instance import format_time
from kvstore.member.archive.format import read_keys
from kvstore.member.archive.layout import FORMAT_1_ID, HISTORY_ID, History, Span
from kvstore.member.archive.repository import CatalogEntry, Repository
from kvstore.member.archive.stores import StoreFailed, open_store, redacted

Progress = Callable[[int, int], object]
"""Called with (bytes done, total bytes)."""


class NotArchived(Exception):
    """The requested state cannot be read from the archive. The message gives the reason and any known remedy."""


class Unreadable(NotArchived):
    """The encryption key is missing or wrong."""


@dataclass(frozen=True)
class Archive:
    """The location of an archive and its encryption keys.

    `history` limits the archive to the store with that ID, alias or unique prefix. A URL that ends in an ID has
    the same effect. `on_retry` is called with the reason whenever a request is retried."""

    url: str
    key_file: str | Sequence[str] = ""
    history: str = ""
    on_retry: Callable[[str], None] = field(default=lambda reason: None, compare=False)

    @property
    def location(self) -> str:
        """The URL without credentials, for messages."""
        return redacted(self.url)

    def open(self) -> tuple[Repository, dict[str, CatalogEntry]]:
        """Returns the repository and its histories by ID. Raises NotArchived."""
        try:
            keys = read_keys([self.key_file] if isinstance(self.key_file, str) else self.key_file)
            with store_errors():
                repository = Repository(open_store(self.url, on_retry=self.on_retry), keys)
                catalog = repository.catalog()
                parts = urlsplit(self.url)
                parent, _, name = parts.path.rstrip("/").rpartition("/")
                if not catalog and (HISTORY_ID.fullmatch(name) or FORMAT_1_ID.fullmatch(name)):
                    url = parts._replace(path=parent).geturl()
                    repository = Repository(open_store(url, on_retry=self.on_retry), keys)
                    catalog = {
                        entry.id: entry for entry in repository.catalog().values() if name in entry.store_ids
                    }
        except ValueError as error:
            raise NotArchived(str(error)) from None
        if not any(entry.history.bases for entry in catalog.values()):
            raise NotArchived(f"{self.location} has nothing that can be restored")
        return repository, only(catalog, self.history) if self.history else catalog


@contextmanager
def store_errors() -> Iterator[None]:
    """Converts an error of the directory or S3 bucket that holds the archive to NotArchived."""
    try:
        yield
    except StoreFailed as error:
        raise NotArchived(str(error)) from None


def by_store(histories: Iterable[CatalogEntry]) -> dict[str, list[CatalogEntry]]:
    """Returns the histories of each store by the store's ID. The history with the highest log index comes last."""
    stores: dict[str, list[CatalogEntry]] = {}
    for entry in histories:
        stores.setdefault(entry.store_id, []).append(entry)
    for store in stores.values():
        store.sort(key=lambda entry: (entry.history.last, bool(entry.history.bases), entry.is_encrypted))
    return stores


def only(
    catalog: Mapping[str, CatalogEntry], prefix: str, *, is_whole: bool = False
) -> dict[str, CatalogEntry]:
    """Returns a catalog of the one store that has an ID or alias that starts with `prefix`. With `is_whole`, the ID
    must equal `prefix`. Raises NotArchived."""
    matches = {
        entry.id: entry
        for entry in catalog.values()
        if any(name == prefix if is_whole else name.startswith(prefix) for name in entry.store_ids)
    }
    if len(by_store(matches.values())) != 1:
        problem = "several histories start with" if matches else "the archive has no history"
        raise NotArchived(f"{problem} {prefix}:\n{_listing(by_store(catalog.values()).values())}")
    return matches


def choose(
    catalog: Mapping[str, CatalogEntry], *, at_ms: int | None = None, revision: int | None = None
) -> CatalogEntry:
    """Returns the history that `at_ms` or `revision` refers to. Raises NotArchived if the store is ambiguous.

    An archive does not distinguish a test restore from a production cluster, so this function does not guess:
    it rules a store out only if the store did not exist at the requested time."""
    stores = [*by_store(catalog.values()).values()]
    if at_ms is not None:
        stores = [store for store in stores if min(map(_began_ms, store)) <= at_ms] or stores
    if len(stores) != 1:
        raise NotArchived(
            f"the archive has {len(stores)} histories that could be meant; choose one with --history ID:\n"
            + _listing(stores)
        )
    [store] = stores
    target = revision if at_ms is None else at_ms
    if target is None:
        return store[-1]
    target_field = attrgetter("revision" if at_ms is None else "time_ms")
    started_spans = [
        (entry, span)
        for entry in store
        for span in entry.history.spans()
        if target_field(span.base) <= target
    ]
    covering_spans = [(entry, span) for entry, span in started_spans if target <= target_field(span.end)]
    # If the target lies in a gap, the error describes the span that ends nearest to the target.
    started_spans.sort(key=lambda pair: pair[1].end.last)
    return (covering_spans or started_spans)[-1][0] if started_spans else store[0]


def _began_ms(entry: CatalogEntry) -> int:
    """Returns the earliest Unix time, in milliseconds, at which the history is known to have existed."""
    return min(entry.identity.created_ms, *(file.time_ms for file in entry.history.files))


def _listing(stores: Iterable[Sequence[CatalogEntry]]) -> str:
    """Returns one line for each store, for an error that asks the user to choose a history."""
    lines = []
    for store in stores:
        latest = store[-1]
        spans, key_count = (
            [span for entry in store for span in entry.history.spans()],
            latest.header.key_count,
        )
        details = [latest.identity.name or "unknown name"]
        if spans:
            if spans[0].covers_time or len(spans) > 1:
                details.append(
                    f"{format_time(min(span.base.time_ms for span in spans))} to {format_time(spans[-1].end.time_ms)}"
                )
            details.append(f"revision {spans[-1].end.revision}")
        else:
            details.append("no base snapshot")
        details += [] if key_count is None else [f"{key_count} key{'' if key_count == 1 else 's'}"]
        details += filter(None, map(parent_text, store))
        lines.append(f"  {latest.store_id}  {', '.join(details)}")
    return "\n".join(lines)


def parent_text(entry: CatalogEntry) -> str:
    """Returns how a history descends from another store, or "" if it does not."""
    if entry.origin is None:
        return ""
    return f"{'restored' if entry.origin.reason == 'restore' else 'diverged'} from {entry.origin.id}"


def extent(store_id: str, histories: Iterable[History]) -> str:
    """Returns a clause that says what can be restored from the histories of a store."""
    spans = sorted(
        (span for history in histories for span in history.spans()), key=lambda span: span.base.last
    )
    if not spans:
        return f"history {store_id} has no usable base snapshot"
    return f"history {store_id} covers {' and '.join(map(_span_text, spans))}"


def _span_text(span: Span) -> str:
    revisions = f"revisions {span.base.revision} to {span.end.revision}"
    if not span.covers_time:
        return revisions
    return f"{format_time(span.base.time_ms)} to {format_time(span.end.time_ms)} ({revisions})"


def check_encryption(repository: Repository, chosen: CatalogEntry) -> None:
    """Raises Unreadable if the history is encrypted and no keys were given, or is unencrypted and keys were given."""
    if chosen.is_encrypted and not repository.keys:
        raise Unreadable(f"history {chosen.store_id} is encrypted; name the key with --archive-key-file")
    if repository.keys and not chosen.is_encrypted and chosen.identity.name:
        raise Unreadable(
            f"history {chosen.store_id} is not encrypted at that point, so the key cannot authenticate it; "
            "omit --archive-key-file if that is expected"
        )


def count_reads(repository: Repository, progress: Progress, total: int) -> None:
    """Reports the bytes that the repository reads from now on."""
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        progress(done, total)

    repository.on_read = advance
