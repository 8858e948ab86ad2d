"""Reads every file of an archive, and reports what is corrupt, missing or stale."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import timedelta

from kvstore.backup.archive import (
    Archive,
    Progress,
    Unreadable,
    by_store,
    check_encryption,
    count_reads,
    store_errors,
)
from kvstore.catalog.instance import format_time
from kvstore.member.archive.layout import History
from kvstore.member.archive.repository import BadFile, CatalogEntry, Repository


def verify(archive: Archive, progress: Progress) -> tuple[list[CatalogEntry], list[str]]:
    """Returns the histories without their unusable files, and one line for each problem. Raises NotArchived."""
    repository, catalog = archive.open()
    count_reads(
        repository, progress, sum(file.size for entry in catalog.values() for file in entry.history.files)
    )
    usable_histories, problems, stores = [], [], by_store(catalog.values())
    with store_errors():
        for entry in catalog.values():
            try:
                # A store that has turned on encryption keeps its earlier plaintext for the retention period.
                if entry.is_encrypted or not stores[entry.store_id][-1].is_encrypted:
                    check_encryption(repository, entry)
            except Unreadable as error:
                problems.append(str(error))
                continue
            reader = repository.reader_of(entry) if entry.identity.name else repository
            history, bad_files = _read_all(reader, entry.history)
            usable_histories.append(replace(entry, history=history))
            problems += (str(file) for file in bad_files if not file.needs_key)
            if undecryptable := [file for file in bad_files if file.needs_key]:
                others_note = (
                    f" ({len(undecryptable) - 1} more files cannot be decrypted either)"
                    if len(undecryptable) > 1
                    else ""
                )
                problems.append(f"{undecryptable[0]}{others_note}")
            else:
                problems += _gaps(history, max((file.file.last for file in bad_files), default=0))
            for group in history.overlaps():
                if (conflict := reader.first_conflict(history, group, lambda bad_files: None)) is not None:
                    problems.append(
                        f"{entry.id}: two copies of a data directory wrote different entries from {conflict} on"
                    )
                    break
    return usable_histories, problems


def staleness(histories: Iterable[CatalogEntry], now_ms: int, max_age_s: float) -> str:
    """Returns "" if the newest restorable state is within `max_age_s` seconds of `now_ms`, and otherwise a
    line that describes the problem. A state from the future is a problem too, because its age is unknown."""
    ends = [(span.end.time_ms, entry.id) for entry in histories for span in entry.history.spans()[-1:]]
    if not ends:
        return "the age of the archive is unknown, because no state can be restored"
    end_ms, history_id = max(ends)
    if abs(now_ms - end_ms) <= max_age_s * 1000:
        return ""
    distance = timedelta(seconds=abs(now_ms - end_ms) // 1000)
    newest = f"its newest state is from {format_time(end_ms)}"
    if end_ms > now_ms:
        return f"{history_id} has an unknown age: {newest}, {distance} in the future; check the clocks"
    return (
        f"{history_id} is stale: {newest}, {distance} ago; "
        "if the cluster is running, its leader's log gives the cause"
    )


def _read_all(repository: Repository, history: History) -> tuple[History, list[BadFile]]:
    """Returns the usable part of a history, and the unusable files. Lists the files again if the leader has merged some
    of them in the meantime."""
    results: dict[str, BadFile | None] = {}
    while True:
        for file in history.files:
            if file.name not in results:
                try:
                    repository.verify(history, file)
                    results[file.name] = None
                except BadFile as error:
                    results[file.name] = error
        bad_files = [result for file in history.files if (result := results[file.name]) is not None]
        if (
            any(error.is_missing for error in bad_files)
            and (current_history := repository.history(history.id)) != history
        ):
            history = current_history
            continue
        return history.without({error.file.name for error in bad_files}), bad_files


def _gaps(history: History, last_bad: int) -> Iterator[str]:
    """Yields a message for each period that cannot be restored. `last_bad` is the highest log index in an unusable
    file."""
    spans = history.spans()
    if not spans:
        yield f"{history.id}: nothing can be restored, because there is no usable base snapshot"
    gaps = history.gaps()
    for span, next_span in zip(spans, [*spans[1:], None]):
        if span in gaps or span.end.last < last_bad:
            until = "on" if next_span is None else f"to {format_time(next_span.base.time_ms)}"
            yield (
                f"{history.id}: nothing from {format_time(span.end.time_ms)} {until} can be restored: "
                f"the log has a gap after entry {span.end.last}"
            )
