"""Password checks: results, queues and delays."""

import asyncio

import bcrypt
import pytest

from kvstore import errors
from kvstore.member.api import passwords as module
from kvstore.member.api.passwords import Passwords, PasswordThread

COST = 4
RIGHT_HASH = bcrypt.hashpw(b"right", bcrypt.gensalt(COST))


class PasswordHarness:
    """Passwords with a clock and a worker thread that the test controls."""

    def __init__(self):
        self.now = 0.0
        self.work = []
        self.timers = []
        self.passwords = Passwords(
            cost=COST,
            run=lambda work, done: self.work.append((work, done)),
            now=lambda: self.now,
            call_later=lambda delay, call: self.timers.append((self.now + delay, call)),
            on_accepted=lambda *times: self.accepted_times.append(times),
        )
        self.accepted_times = []
        self.answers = []

    def check(self, user, password, hashed=RIGHT_HASH, name=""):
        self.passwords.check(user, hashed, password, lambda right: self.answers.append((name or user, right)))

    def step(self):
        """Runs one job, now or when the next one is due."""
        if not self.work:
            self.timers.sort(key=lambda timer: timer[0])
            self.now, wake = self.timers.pop(0)
            wake()
        assert len(self.work) <= 1, "only one hash is computed at a time"
        if self.work:
            work, done = self.work.pop(0)
            done(work())

    def run(self):
        for _ in range(10_000):
            if not self.work and not self.timers:
                break
            self.step()
        return self.answers


@pytest.fixture
def harness():
    return PasswordHarness()


def test_right_and_wrong_passwords(harness):
    harness.check("u", "right")
    harness.passwords.check("u", RIGHT_HASH, "cancelled", lambda right: pytest.fail("asked"), lambda: False)
    harness.check("u", "wrong")
    harness.check("nobody", "right", None)
    harness.check("broken", "", b"")
    harness.check("long", "x" * 73, bcrypt.hashpw(b"x" * 72, bcrypt.gensalt(COST)))
    assert sorted(harness.run()) == [
        ("broken", False),
        ("long", False),
        ("nobody", False),
        ("u", False),
        ("u", True),
    ]


def test_checks_of_unknown_users_take_as_long_as_others(harness, monkeypatch):
    hash_prefixes = []
    real_checkpw = bcrypt.checkpw

    def recording_checkpw(password, hashed):
        hash_prefixes.append(hashed[:7])
        return real_checkpw(password, hashed)

    monkeypatch.setattr(bcrypt, "checkpw", recording_checkpw)
    harness.check("nobody", "guess", None)
    harness.check("broken", "guess", b"junk")
    harness.check("u", "guess")
    harness.run()
    assert hash_prefixes == [b"$2b$04$"] * 3


def test_failed_attempts_delay_this_user_only(harness):
    for number in range(20):
        harness.check("victim", f"guess {number}")
    for number in range(module.WAITING_PER_USER_MAX):
        harness.check(f"nobody{number}", "guess", None)
    with pytest.raises(errors.TooManyRequests):
        harness.check("nobody", "guess", None)
    harness.check("other", "right")
    for _ in range(3):
        harness.step()
    assert harness.answers == [("victim", False), ("nobody0", False), ("other", True)], "round robin"
    harness.run()
    assert harness.now > 10, "after the first few failures, one attempt per second is checked"
    before = harness.now
    harness.check("victim", "right")
    harness.check("victim", "wrong")
    harness.check("victim", "also wrong")
    harness.run()
    assert harness.now - before < 2, "a correct password resets the delay"


@pytest.mark.parametrize("hashed", [RIGHT_HASH, None], ids=["right", "none"])
def test_an_old_password_delays_no_other_client(harness, hashed):
    """A password was changed, and many clients still log in with the old one."""
    for _ in range(module.WAITING_PER_USER_MAX + 1):
        harness.check("app", "old", hashed)
    harness.check("app", "right", name="new")
    assert len(harness.run()) == module.WAITING_PER_USER_MAX + 2
    assert ("new", True) in harness.answers
    assert harness.now < 0.2, "a repeated wrong password is hashed at most twice"
    with pytest.raises(errors.AuthenticationFailed):
        harness.check("app", "old", hashed)
    changed_back = bcrypt.hashpw(b"old", bcrypt.gensalt(COST))
    harness.check("app", "old", changed_back, name="again")
    assert harness.run()[-1] == ("again", True)


def test_new_hash(harness):
    hashes = []
    harness.passwords.make("", hashes.append)
    harness.passwords.make("x" * 72, hashes.append)
    with pytest.raises(errors.PasswordTooLong):
        harness.passwords.make("\u00e9" * 37, hashes.append)
    harness.run()
    assert [harness.passwords.usable(hashed) for hashed in hashes] == hashes
    assert bcrypt.checkpw(b"", hashes[0]) and bcrypt.checkpw(b"x" * 72, hashes[1])
    for wrong in (b"", hashes[0] + b"x", b"$2b$10$short"):
        assert not harness.passwords.usable(wrong)


def test_hashes_made_elsewhere(harness):
    """Go and OpenBSD ignore the last four bits of a salt. Excessive costs are rejected: cost 31 takes a day."""
    last = module._LETTERS.index(RIGHT_HASH[28:29])
    for bits in range(16):
        letter = module._LETTERS[last | bits : (last | bits) + 1]
        harness.check("u", "right", RIGHT_HASH[:28] + letter + RIGHT_HASH[29:])
    assert harness.run() == [("u", True)] * 16
    harness.answers.clear()
    for cost in (b"00", b"03", b"17", b"31", b"32", b"99"):
        harness.check("u", "right", RIGHT_HASH[:4] + cost + RIGHT_HASH[6:])
    assert harness.run() == [("u", False)] * 6


async def test_an_exception_does_not_keep_others_waiting(monkeypatch):
    def broken(*arguments):
        raise ValueError("Invalid salt")

    loop = asyncio.get_running_loop()
    thread = PasswordThread(loop)
    passwords = Passwords(
        cost=COST, run=thread.run, now=loop.time, call_later=loop.call_later, on_accepted=lambda *times: None
    )
    answers = asyncio.Queue[object]()
    try:
        with monkeypatch.context() as patched:
            patched.setattr(bcrypt, "checkpw", broken)
            patched.setattr(bcrypt, "hashpw", broken)
            passwords.check("u", RIGHT_HASH, "right", answers.put_nowait)
            assert await answers.get() is False
            passwords.make("new", answers.put_nowait)
            assert isinstance(await answers.get(), errors.Internal)
        passwords.check("other", RIGHT_HASH, "right", answers.put_nowait)
        assert await answers.get() is True
    finally:
        thread.close()


def test_only_correct_passwords_are_reported_as_delays(harness):
    """Otherwise a client without credentials could stop the lease clock."""
    harness.check("a", "wrong")
    harness.check("b", "right", hashed=None)
    harness.check("c", "right")
    while harness.work:
        harness.now += 1.0
        harness.step()
    assert harness.accepted_times == [(3.0, 1.0)]


@pytest.mark.parametrize("hash_s", [0.1, 0.4])
def test_hashes_are_not_wasted_on_clients_that_are_about_to_give_up(harness, monkeypatch, hash_s):
    """200 clients log in with a timeout of 2 s. After a timeout, a client spends 4 s on other members."""
    monkeypatch.setattr(bcrypt, "checkpw", lambda password, hashed: True)
    next_attempts = {f"user{number}": number * 0.03 for number in range(200)}
    hashes = 0
    while next_attempts:
        for user, began_at in list(next_attempts.items()):
            if began_at <= harness.now:
                next_attempts[user] = began_at + 6.0
                harness.passwords.check(
                    user,
                    RIGHT_HASH,
                    "right",
                    lambda right, user=user: next_attempts.pop(user),
                    lambda began_at=began_at: harness.now < began_at + 2.0,
                    began_at + 2.0,
                )
        harness.now += hash_s
        if harness.work:
            hashes += 1
            harness.step()
        assert hashes < 220


def test_login_with_the_most_time_left_goes_first_if_all_are_about_to_time_out(harness):
    order = []
    for user, deadline in (("running", 9.0), ("early", 1.5), ("late", 2.5), ("middle", 2.0)):
        harness.passwords.check(
            user, RIGHT_HASH, "right", lambda _, user=user: order.append(user), deadline=deadline
        )
    harness.now = 1.0
    harness.step()
    harness.step()
    assert order == ["running", "late"]
