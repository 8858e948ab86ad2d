"""Answers ranges, and transactions that only read, from the state as it is. Callers wait until that is new enough."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from google.protobuf.message import Message

from kvstore import errors
from kvstore.errors import fail
from kvstore.member.api.fair_queue import FairQueue
from kvstore.member.state.auth import AuthStore
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.ranges import Pieces
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import UnaryCall


class ReadAnswers:
    def __init__(
        self,
        state: StateMachine,
        auth: AuthStore,
        long_calls: FairQueue,
        header: Callable[[int], bytes],
        check: Callable[[UnaryCall, Message], None],
        now: Callable[[], float],
    ) -> None:
        """header: Context.header(). check: Guard.check()."""
        self._state = state
        self._auth = auth
        self._long_calls = long_calls
        self._header = header
        self._check = check
        self._now = now

    def get(self, call: UnaryCall, key: bytes, problem: errors.StoreError | None) -> None:
        """For a request with this key and nothing else. problem: why the state is not new enough."""
        if problem is not None:
            fail(call, problem)
        elif call.congested or self._auth.enabled:  # enabled meanwhile
            self.answer(call, pb.RangeRequest(key=key))
        elif not call.cancelled:
            revision, body = self._state.get(key)
            call.reply(self._header(revision) + body)

    def answer(self, call: UnaryCall, request: pb.RangeRequest | pb.TxnRequest) -> None:
        if call.cancelled:
            return
        if call.congested:
            call.when_room(partial(self.answer, call, request))
            return
        try:
            self._check(call, request)
            if isinstance(request, pb.TxnRequest) or request.range_end:
                self._answer_in_pieces(call, request)
                return
            revision, body = self._state.range(request)
        except errors.StoreError as problem:
            fail(call, problem)
        else:
            call.reply(self._header(revision) + body)

    def _answer_in_pieces(self, call: UnaryCall, request: pb.RangeRequest | pb.TxnRequest) -> None:
        state, began = self._state, self._now()

        def answer() -> Pieces[None]:
            revision, parts = yield from state.in_pieces(request)
            call.reply_in_parts([self._header(revision), *parts])
            record(ok=True)

        def refuse(problem: errors.StoreError) -> None:
            fail(call, problem)
            record(ok=False)

        def record(*, ok: bool) -> None:
            if isinstance(request, pb.RangeRequest):
                state.meter.times_read(single=False)
                state.meter.read(self._now() - began, ok, request.key, request.range_end)
            else:
                state.meter.txns += 1

        self._long_calls.run(call, answer, refuse)
