"""Converts arguments to protobuf messages. An argument of the wrong type, including None, raises TypeError. This module
does no I/O."""

import functools
import inspect
from annotationlib import Format
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Concatenate

from google.protobuf.message import Message

from kvstore.client.rpc._hints import argument_advice


def to_bytes(text: str | bytes) -> bytes:
    """Encodes a str and returns bytes unchanged. Raises TypeError for any other type, including None."""
    if isinstance(text, bytes):
        return text
    if isinstance(text, str):
        return text.encode(errors="surrogateescape")
    raise _not_text(text)


def _not_text(given: object) -> TypeError:
    problem = f"a key or value is str or bytes, not {type(given).__name__}"
    if isinstance(given, int | float):
        problem += ": convert it with `str(value)`"
    elif isinstance(given, dict | list):
        problem += ": to store a value as JSON, use `client.put_json(key, value)`"
    return TypeError(problem)


def to_text(key: bytes) -> str:
    """Decodes a key. Bytes that are not UTF-8 become surrogates, which to_bytes() converts back to the same bytes."""
    return key.decode(errors="surrogateescape")


def urls(given: Sequence[str]) -> Sequence[str]:
    """Returns the URLs unchanged. Raises TypeError for a single str, which would be read as a list of characters."""
    if isinstance(given, str):
        raise TypeError(f"a list of URLs is needed: [{given!r}]")
    return given


def message[Made: Message](kind: type[Made], /, **fields: Any) -> Made:
    """Creates a message with these fields. Raises TypeError if a field is None, which protobuf would silently omit."""
    for name, value in fields.items():
        if value is None:
            raise TypeError(f"{name} is None")
    return kind(**fields)


def made_from[**Given, Made: Message, Result](
    build: Callable[Given, Made],
) -> Callable[[Callable[[Made], Result]], Callable[Given, Result]]:
    """A decorator for a function that takes one message. The decorated function takes the arguments of `build`, which
    creates the message."""

    def decorate(function: Callable[[Made], Result]) -> Callable[Given, Result]:
        @functools.wraps(function)
        def wrapper(*arguments: Given.args, **named: Given.kwargs) -> Result:
            return function(build(*arguments, **named))

        _show_arguments(wrapper, build, function)
        return wrapper

    return decorate


def method_made_from[**Given, Made: Message, Owner, Result](
    build: Callable[Given, Made],
) -> Callable[
    [Callable[[Owner, Made], Awaitable[Result]]],
    Callable[Concatenate[Owner, Given], Coroutine[Any, Any, Result]],
]:
    """A decorator like made_from(), for asynchronous methods."""

    def decorate(
        method: Callable[[Owner, Made], Awaitable[Result]],
    ) -> Callable[Concatenate[Owner, Given], Coroutine[Any, Any, Result]]:
        @functools.wraps(method)
        async def wrapper(self: Owner, /, *arguments: Given.args, **named: Given.kwargs) -> Result:
            try:
                request = build(*arguments, **named)
            except TypeError as error:
                # Python's message names the builder, which the user did not call.
                problem = str(error).replace(f"{build.__name__}()", f"{method.__name__}()")
                error.args = (problem + argument_advice(method.__name__, len(arguments), named),)
                raise
            return await method(self, request)

        _show_arguments(wrapper, build, method)
        return wrapper

    return decorate


def constructed_from[**Given, Part, Owner](
    build: Callable[Given, Part],
    call: Callable[..., Part] = lambda build, *given, **named: build(*given, **named),
) -> Callable[[Callable[[Owner, Part], None]], Callable[Concatenate[Owner, Given], None]]:
    """A decorator like made_from(), for constructors. `call` invokes `build`; the synchronous client passes a function
    that does so on its event loop."""

    def decorate(init: Callable[[Owner, Part], None]) -> Callable[Concatenate[Owner, Given], None]:
        @functools.wraps(init)
        def wrapper(self: Owner, /, *arguments: Given.args, **named: Given.kwargs) -> None:
            init(self, call(build, *arguments, **named))

        _show_arguments(wrapper, build, init)
        return wrapper

    return decorate


def _show_arguments(
    wrapper: Callable[..., object], build: Callable[..., object], function: Callable[..., object]
) -> None:
    """Sets the signature of `wrapper`, so that help() and notebooks show the parameters of `build`."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    owner = [parameter for parameter in signature.parameters.values() if parameter.name == "self"]
    parameters = inspect.signature(build, annotation_format=Format.STRING).parameters.values()
    wrapper.__signature__ = signature.replace(parameters=[*owner, *parameters])  # type: ignore[attr-defined]
