"""A simulated CA with the interface of the worker process, and with Let's Encrypt's limits."""

import asyncio
import itertools
from collections import defaultdict
from dataclasses import asdict
from types import SimpleNamespace

from kvstore.services.certificates.causes import classify
from kvstore.services.certificates.records import Certificate
from kvstore.services.certificates.schedule import DAY, HOUR, SECOND, Cause
from kvstore.services.certificates.worker_process import AuthorityError, Progress

FAULTS = ("down", "missing", "stuck", "internal", "replaces")
LIMITS = {"failure": (5, HOUR), "certificate": (5, 7 * DAY), "account": (10, 3 * HOUR)}


def problem(step, status, code, retry_after_ms=0):
    cause, is_final = classify(step, status, code, "")
    return AuthorityError(code, is_final, retry_after_ms, cause)


class Authority:
    def __init__(self, world, lifetime_ms, has_renewal_info):
        self.fault = ""
        self.limited_ms = (0, 0)  # the period in which the account may create no order
        self.accounts = {}  # whether each key is still valid
        self.orders = {}
        self.times = defaultdict(list)  # by the kind of event and the name
        self._world, self._lifetime_ms, self._has_renewal_info = world, lifetime_ms, has_renewal_info
        self._ids = itertools.count()
        self._demanded_ms = (0, 0)  # the period of the current Retry-After

    async def call(self, method, *arguments):
        if method in ("new_key", "placeholder"):
            return f"key {next(self._ids)}"
        if self.fault == "down":
            self._count("refusal")
            raise problem(method, 503, "serverInternal")
        if method not in ("register", "renewal_window"):
            self.register(arguments[0][0])
            if method != "new_order" and self.orders[arguments[1]].account != arguments[0]:
                raise problem(method, 403, "unauthorized")
        result = getattr(self, method)(*arguments)
        await asyncio.sleep(0.05)
        return result

    def register(self, key):
        if key not in self.accounts:
            self._count("account")
        if not self.accounts.setdefault(key, True):
            raise AuthorityError("deactivated", is_final=True, cause=Cause.ACCOUNT)
        return f"account of {key}"

    def new_order(self, account, name, replaces):
        now_ms, (start_ms, end_ms) = self._world.now_ms(), self.limited_ms
        if start_ms <= now_ms < end_ms:
            self._count("refusal")
            if self._demanded_ms[1] != end_ms:
                self._demanded_ms = now_ms, end_ms
            assert now_ms < self._demanded_ms[0] + 10 * SECOND, "Retry-After was ignored"
            raise problem("new_order", 429, "rateLimited", end_ms - now_ms)
        if replaces and self.fault == "replaces":
            raise problem("new_order", 500, "serverInternal")
        url = f"order{next(self._ids)}"
        self.orders[url] = SimpleNamespace(account=account, name=name, status="challenged", at_ms=now_ms)
        return url

    def progress(self, account, url):
        status = self.orders[url].status
        if isinstance(status, Cause):
            raise AuthorityError("invalid", is_final=True, cause=status)
        return Progress(status, url, f"{url}.thumbprint", 30 * SECOND * (status == "processing"))

    def answer(self, account, url):
        order = self.orders[url]
        if self.fault != "internal" and self._world.validates(order.name, f"{url}.thumbprint"):
            order.status = "ready"
        else:
            order.status = Cause.ORDER if self.fault == "internal" else Cause.NAME
            self._count("failure", order.name)

    def finalize(self, account, url, name, key):
        order = self.orders[url]
        order.status, order.key = "processing" if self.fault == "stuck" else "valid", key
        if order.status == "valid":
            self._count("certificate", name)

    def download(self, account, url, key):
        if self.fault == "missing":
            raise problem("download", 404, "malformed")
        order, renewal_id = self.orders[url], url * self._has_renewal_info
        assert key == order.key
        times = order.at_ms, order.at_ms + self._lifetime_ms, self._world.now_ms()
        return asdict(Certificate(url, key, "secret", *times, renewal_id))

    def renewal_window(self, renewal_id):
        start_ms = self.orders[renewal_id].at_ms + self._lifetime_ms * 2 // 3
        return [start_ms, start_ms + DAY], DAY

    def _count(self, kind, name=""):
        times = self.times[kind, name]
        times.append(self._world.now_ms())
        if kind in LIMITS:
            limit, period = LIMITS[kind]
            assert len(times) <= limit or times[-1] - times[-1 - limit] >= period, f"{kind} limit of {name}"
