"""Controls how the client's objects are pickled, without changing how they are copied."""

import copy
from typing import Any, Self


class CopiedByAttribute:
    """A class whose `__getstate__()` applies only to pickling. The copy module would otherwise use that method too."""

    def __copy__(self) -> Self:
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        copied = memo[id(self)] = object.__new__(type(self))
        vars(copied).update(copy.deepcopy(vars(self), memo))
        return copied


class ProcessBound(CopiedByAttribute):
    """An object that cannot pass to another process, such as a lock. Pickling it raises TypeError with advice."""

    def _is_process_bound(self) -> bool:
        """Returns whether pickling must fail. A subclass may allow it for an object that has not been used yet."""
        return True

    def __getstate__(self) -> object:
        if self._is_process_bound():
            raise TypeError(f"cannot pickle {_advice(type(self).__name__)}")
        return super().__getstate__()


class CloudpickleOnly(ProcessBound):
    """An object with closures, which only cloudpickle (joblib, Dask) can send, and only before its first use. The
    pickle module, which multiprocessing uses, raises PicklingError with the same advice as for an object in use."""

    def __getstate__(self) -> object:
        super().__getstate__()
        # The pickle module fails at the first class that it cannot import, and puts its repr() into the error.
        return {"_unimportable": _Unimportable(type(self).__name__, (), {"__module__": __name__})} | vars(
            self
        )


class _Unimportable(type):
    def __repr__(cls) -> str:
        return _advice(cls.__name__)


def _advice(name: str) -> str:
    return f"this {name} object (pass the client instead, and create the {name} object in the worker)"
