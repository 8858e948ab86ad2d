"""Generates valid transactions of every shape: nested, with any mix and order of operations, and with all options."""

from kvstore import errors
from kvstore.member.state.apply import checks
from kvstore.pb import etcdserverpb_pb2 as pb

MAX_TXN_OPS = 128


class Transactions:
    """Generates transactions on `keys`, which must be sorted. A deletion covers at most `deleted_max` keys."""

    def __init__(self, rng, keys, new_value, deleted_max):
        self._rng, self._keys, self._new_value, self._deleted_max = rng, keys, new_value, deleted_max

    def next(self, revision, existing):
        """Returns a transaction for a store at `revision`. Only keys in `existing` are put with ignore_value."""
        self._revision, self._existing = revision, existing
        while True:
            # Some transactions repeat one kind of operation, which is what takes the most memory.
            self._weights = [self._rng.choice((0, 1, 1, 30)) for _ in self._makers]
            self._unwritten = set(range(len(self._keys)))
            if any(self._weights):
                request = self._txn(self._rng.choice((2, 3, 5, 8, 40, 100)), depth=0)
                try:
                    checks.check_txn(request, MAX_TXN_OPS)
                except errors.InvalidRequest:
                    continue
                return request

    def _txn(self, size, depth):
        rng = self._rng
        compares = [
            pb.Compare(
                **self._span(), target="VERSION", result="LESS", version=rng.choice((2, 1 << 40, 1 << 40))
            )
            for _ in range(rng.choice((0, 0, 1, 2)))
        ]
        branches = [
            [self._operation(depth) for _ in range(rng.randint(1, max_size))] for max_size in (size, 3)
        ]
        return pb.TxnRequest(compare=compares, success=branches[0], failure=branches[1])

    def _operation(self, depth):
        if depth < 3 and self._rng.random() < 0.05:
            return pb.RequestOp(request_txn=self._txn(5, depth + 1))
        return self._rng.choices(self._makers, self._weights)[0](self) or self._get()

    def _span(self):
        first = self._rng.choice((0, self._rng.randrange(len(self._keys))))
        # Most spans are short, because counting or sorting a long one takes time and little memory.
        longest = len(self._keys) if self._rng.random() < 0.05 else 40
        last = min(len(self._keys) - 1, first + self._rng.randrange(longest))
        return {"key": self._keys[first], "range_end": self._keys[last] + b"\0"}

    def _reserve(self, count):
        """Returns `count` consecutive keys that the transaction has not written, or an empty list."""
        first = self._rng.randrange(len(self._keys))
        key_indexes = set(range(first, first + count))
        if not key_indexes <= self._unwritten:
            return []
        self._unwritten -= key_indexes
        return self._keys[first : first + count]

    def _get(self, **span):
        rng, span = self._rng, span or {"key": self._rng.choice(self._keys)}
        options = {
            "limit": rng.randint(1, 5),
            "keys_only": True,
            "count_only": True,
            "revision": max(1, self._revision - rng.randrange(3)),
            "sort_order": rng.randrange(3),
            "sort_target": rng.randrange(5),
            "min_mod_revision": max(1, self._revision - 2),
        }
        chosen_options = {name: value for name, value in options.items() if rng.random() < 0.15}
        return pb.RequestOp(request_range=pb.RangeRequest(**span, **chosen_options))

    def _get_range(self):
        return self._get(**self._span())

    def _put(self):
        for key in self._reserve(1):
            prev_kv = self._rng.random() < 0.7
            return pb.RequestOp(request_put=pb.PutRequest(key=key, value=self._new_value(), prev_kv=prev_kv))

    def _put_keeping_value(self):
        for key in self._reserve(1):
            if key in self._existing:
                prev_kv = self._rng.random() < 0.5
                return pb.RequestOp(request_put=pb.PutRequest(key=key, ignore_value=True, prev_kv=prev_kv))

    def _delete(self):
        if keys := self._reserve(self._rng.choice((1, self._rng.randint(1, self._deleted_max)))):
            end = keys[-1] + b"\0" if len(keys) > 1 else b""
            request = pb.DeleteRangeRequest(key=keys[0], range_end=end, prev_kv=self._rng.random() < 0.7)
            return pb.RequestOp(request_delete_range=request)

    _makers = (_get, _get_range, _put, _put_keeping_value, _delete)
