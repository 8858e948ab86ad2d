"""Enrolls a host with a token.

An empty host waits until it has joined. Any other host has something to serve, and its member may be needed for a
quorum, so it tries once, and leaves further attempts to its agent. Operations raise CertsError, HostsError and OSError.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace

from kvstore.hosts import joining, pem
from kvstore.hosts.records import MEMBER, Refused, Removed, Unavailable, fingerprint
from kvstore.hosts.token import Token
from kvstore.shared.system import sd_notify
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed import address, enrollment
from kvstore.up.managed.state import HostState

FIRST_DELAY_S, MAX_DELAY_S = 0.5, 8.0
"""The range of the mean delay between attempts, which doubles with each failure."""
ATTEMPT_S = 180.0
"""The most seconds for one attempt, by which systemd's start timeout is extended each time."""
REMINDER_S = 30.0
"""The seconds after which an unchanged reason for waiting is logged again."""


@dataclass(frozen=True)
class Join:
    """The operator's request to join. Empty values and zeros stand for the present values or the defaults."""

    token: str = field(repr=False)
    name: str = ""
    address: str = ""
    client_port: int = 0
    peer_port: int = 0
    held: list[str] = field(default_factory=list)  # the labels of certificates from before the adoption

    def leave_to_agent(self, files: HostFiles) -> None:
        files.write_object(layout.PENDING_JOIN, asdict(self))


def require_unexpired(token: Token) -> None:
    if token.expires_s <= time.time():
        expiry, now = (
            time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(each)) for each in (token.expires_s, None)
        )
        raise Refused(
            f"the join token expired at {expiry}, and this host's clock shows {now}: create another token with "
            "`kvctl host token`, or correct the clock"
        )


def _require_current_ca(token: Token, state: HostState) -> None:
    """Raises Refused if a recovery has replaced the token's CA, because whoever has that CA's key could respond."""
    if state.issuer and 0 < token.generation < state.generation:
        trusted = [fingerprint(pem.of_certificates(ca)) for ca in pem.certificates(token.trusted)]
        if state.issuer not in trusted:
            raise Refused("the join token is from before the cluster's CA was replaced: remove the token")


async def attempt(files: HostFiles, join: Join, timeout_s: float = ATTEMPT_S) -> HostState:
    """Asks each known member once. Raises Unavailable if a later attempt may succeed."""
    token, state = Token.parse(join.token), files.state()
    require_unexpired(token)
    _require_current_ca(token, state)

    async def own_address() -> str:
        return join.address or state.address or await asyncio.to_thread(address.detect, token.seeds)

    own = await own_address()
    if not own:
        raise Unavailable(f"this host has no route to {', '.join(token.seeds)}")
    if token.role == MEMBER:
        address.require_own(own)
    applicant = enrollment.prepare(
        files,
        name=join.name or state.name,
        address=own,
        is_member=MEMBER in (token.role, state.role),
        ports=(join.client_port, join.peer_port),
    )
    try:
        async with asyncio.timeout(timeout_s):
            reply = await joining.join(token, replace(applicant, held=tuple(join.held)), files.endpoints())
    except TimeoutError:
        raise Unavailable(f"no member has responded within {timeout_s:g} s") from None
    except Removed:
        if not state.id:
            raise
        # The cluster refuses a removed ID forever, so a new token starts a new host in this directory.
        files.write_state(replace(state, member={}, member_id=0))
        files.remove(layout.ID_KEY)
        raise Unavailable("this host was removed, and joins again with a new identity") from None
    if own != await own_address():  # The address was detected before the network to the members came up.
        raise Unavailable("this host's address has changed")
    state = replace(await asyncio.to_thread(enrollment.install, files, reply, applicant), token=token.id)
    files.write_state(state)
    files.remove(layout.PENDING_JOIN)
    return state


async def until_joined(files: HostFiles, join: Join, say: Callable[[str], None]) -> HostState:
    """Repeats attempt() until it succeeds, the cluster refuses, or the token expires."""
    delay_s, progress, said, said_at = FIRST_DELAY_S, "joining the cluster", "", 0.0
    while True:
        if progress != said or time.monotonic() - said_at >= REMINDER_S:
            said, said_at = progress, time.monotonic()
            say(progress)
        with contextlib.suppress(OSError):
            sd_notify.send(f"STATUS={progress}\nEXTEND_TIMEOUT_USEC={int(2e6 * ATTEMPT_S)}".encode())
        try:
            return await attempt(files, join)
        except Unavailable as error:
            progress = f"cannot join yet: {' '.join(str(error).split())}; trying again"
        await asyncio.sleep(delay_s * random.uniform(0.5, 1.5))
        delay_s = min(2 * delay_s, MAX_DELAY_S)
