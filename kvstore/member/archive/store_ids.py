"""Finds the histories that together hold the log of one store, and the ID by which operators know that store.

Here, a store is a cluster with its data, and a history is one directory of the archive. A store starts a new history,
called a continuation, when it cannot append to its history: after an upgrade from format 1, when encryption is turned
on, or when the end of the history cannot be verified. The store keeps the ID of its first history permanently, and the
ID of every later history is an alias. Every file repeats these IDs, so they remain known after the older directories
are deleted.

A history claims the older histories whose IDs it lists. A cluster that runs on a copied data directory makes the same
claims as the original, so each claim is checked. This module performs no I/O."""

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import product
from typing import TYPE_CHECKING, Final

from kvstore.member.archive.layout import History

if TYPE_CHECKING:
    from kvstore.member.archive.repository import CatalogEntry

HANDOVER_MS: Final = 10_000
"""A former leader may add files to a history for this long after the new leader has started a continuation."""


def store_ids(
    catalog: Mapping[str, CatalogEntry], disagree: Callable[[CatalogEntry, CatalogEntry], bool]
) -> dict[str, tuple[str, ...]]:
    """Returns for each history the ID of its store, followed by the store's aliases.

    `disagree` returns whether two histories are known to hold different entries at the same index."""
    # `stores` maps each history to all histories of its store. A valid claim merges two of these lists.
    stores = {entry.id: [entry] for entry in catalog.values()}
    accepted_ids: dict[str, list[str]] = {}  # for each history, its own ID and its valid claims
    for entry in catalog.values():
        claims = _claims(entry)
        valid_ids = {entry.id}
        for claim in reversed(claims):
            own_store, claimed_store = stores[entry.id], stores.get(claim)
            if claimed_store is not None and claimed_store is not own_store:
                if not _may_continue(entry, catalog[claim].history) or any(
                    disagree(*pair) for pair in product(own_store, claimed_store)
                ):
                    break
                claimed_store += own_store
                stores.update((history.id, claimed_store) for history in own_store)
            valid_ids.add(claim)
        accepted_ids[entry.id] = [
            name for name in (*entry.identity.store_ids, *claims, entry.id) if name in valid_ids
        ]

    ids_by_store = {}  # keyed by the ID of the first history in the store's list
    for histories in {store[0].id: store for store in stores.values()}.values():
        names = max((accepted_ids[history.id] for history in histories), key=len)
        # Earlier releases recorded only the parent, so the first ID may have a predecessor of its own.
        while (predecessor_id := accepted_ids.get(names[0], names)[0]) not in names:
            names = [predecessor_id, *names]
        aliases = (name for history in histories for name in accepted_ids[history.id])
        ids_by_store[histories[0].id] = tuple(dict.fromkeys([*names, *aliases]))
    # If two stores claim the ID of a deleted history, operators need other IDs to tell them apart.
    claim_counts = Counter(names[0] for names in ids_by_store.values())
    for first_history_id, ids in ids_by_store.items():
        if claim_counts[ids[0]] > 1:
            ids_by_store[first_history_id] = tuple(dict.fromkeys([first_history_id, *ids]))
    return {history_id: ids_by_store[store[0].id] for history_id, store in stores.items()}


def _claims(entry: CatalogEntry) -> list[str]:
    """Returns the IDs of the other histories that a history attributes to its store. The ID of its parent comes
    last."""
    parent = entry.identity.parent
    parents = [parent.id] if parent is not None and parent.reason == "continuation" else []
    return [name for name in entry.identity.store_ids if name not in (entry.id, *parents)] + parents


def _may_continue(later: CatalogEntry, earlier: History) -> bool:
    """Returns whether one store can have written both histories, judging by when they were written."""
    oldest, newest = later.history.files[0], earlier.files[-1]
    # During a rolling upgrade, a member that writes format 1 can become the leader again. The logs then overlap and can
    # be compared, until the overlap expires. After a merge, a single segment may hold the whole overlap.
    if earlier.is_format_1 and (
        newest.last > oldest.last
        or any(segment.first <= newest.last for segment in later.history.segments)
        or newest.time_ms <= oldest.time_ms
    ):
        return True
    parent = later.identity.parent
    if parent is not None and parent.id == earlier.id and earlier.age_ms <= parent.age_ms + HANDOVER_MS:
        return True
    return newest.time_ms <= later.identity.created_ms + HANDOVER_MS
