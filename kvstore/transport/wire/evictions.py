"""Chooses the connections to close when a member lacks memory. The functions change nothing. Pure."""

from kvstore.shared.memory_budget import MemoryBudget
from kvstore.transport.wire.accounts import SMALL_BYTES, SOCKET_BYTES, Account, Accounts


def stalled(accounts: Accounts, shortage_bytes: int, now: float) -> list[Account]:
    """Returns stalled connections, the longest stall first, until their buffers cover the shortage."""
    shortage_bytes -= sum([account.buffered_bytes for account in accounts.aborted])
    candidates = [account for account in accounts.buffering() if account.has_stalled(now)]
    chosen = []
    for account in sorted(candidates, key=lambda account: account.progressed_at):
        if shortage_bytes <= 0:
            break
        shortage_bytes -= account.buffered_bytes
        chosen.append(account)
    return chosen


def buffering(accounts: Accounts, shortage_bytes: int, budget: MemoryBudget) -> tuple[list[Account], bool]:
    """Returns the connections with buffers that have made no progress for the longest time, and whether memory is
    exhausted even without them. Spares the budget's `blameless_buffers`, and one response, unless that response is
    growing beyond the overdraft."""
    candidates = accounts.buffering()
    candidates.sort(key=lambda account: (account.buffered_bytes <= SMALL_BYTES, account.progressed_at))
    total_bytes = sum([account.buffered_bytes for account in candidates])
    may_grow, blameless_bytes = shortage_bytes <= budget.overdraft, budget.blameless_buffers
    # largest[n] is the largest response once the first n connections have been closed.
    largest = [0] * (len(candidates) + 1)
    for index in range(len(candidates) - 1, -1, -1):
        account = candidates[index]
        size = account.message_bytes + (account.converting_bytes if may_grow else 0)
        largest[index] = max(largest[index + 1], min(size, account.held_bytes))
    # Closing a connection may free only half of its estimate.
    shortage_bytes -= sum([account.buffered_bytes for account in accounts.aborted]) // 2
    count = 0
    while count < len(candidates) and shortage_bytes > 0 and total_bytes > blameless_bytes + largest[count]:
        total_bytes -= candidates[count].buffered_bytes
        shortage_bytes -= candidates[count].buffered_bytes // 2
        count += 1
    return candidates[:count], shortage_bytes > largest[count] + accounts.building_bytes


def grown(accounts: Accounts, resident_bytes_max: int) -> list[Account]:
    """Returns the connections that have added the most since everything last fit, until the rest is known to fit."""
    excess_bytes = accounts.resident_bytes - resident_bytes_max
    excess_bytes -= sum([account.resident_bytes for account in accounts.aborted])
    # A single RPC adds less than a socket.
    candidates = [account for account in reversed(accounts.grown) if account.added_bytes >= SOCKET_BYTES]
    chosen = []
    for account in sorted(candidates, key=lambda account: -account.added_bytes):
        if excess_bytes > 0 and not account.is_aborted:
            excess_bytes -= account.resident_bytes
            chosen.append(account)
    return chosen
