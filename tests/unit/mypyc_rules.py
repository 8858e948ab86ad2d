"""Finds constructs that behave differently after mypyc has compiled them.

Each rule takes the syntax tree of a module, and yields the offending nodes. Its docstring describes the difference and
the remedy. tests/unit/test_compiled_constructs.py applies the rules, and has examples of each.
"""

import ast

FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
YIELDS = ast.Yield | ast.YieldFrom
EXACT_CONSUMERS = {*"all any next".split(), *"dict frozenset join list max min set sorted sum tuple".split()}
"""The functions whose argument may be a generator expression. mypyc evaluates it lazily for the first three, and the
others consume all of it immediately."""


def suspension_while_handling_an_exception(tree):
    """Compiled coroutines and generators do not save the current exception when they are suspended, so all tasks share
    it. A later `raise`, or the end of `finally`, raises another task's exception or RuntimeError. Even without a
    `raise`, other tasks see the exception in sys.exc_info(). Store the exception, and leave the clause first."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Try):
            for clause in (*node.handlers, *node.finalbody):
                yield from filter(_suspends, _scope([clause]))


def async_with_that_may_suspend_on_exit(tree):
    """`async with` awaits __aexit__() while it handles the exception of its body, and then raises whichever exception
    is current. Only asyncio's timeouts are allowed, because their __aexit__() never suspends."""
    for node in ast.walk(tree):
        if isinstance(node, ast.AsyncWith):
            managers = {_callee(item.context_expr) for item in node.items}
            if not managers <= {"asyncio.timeout", "asyncio.timeout_at"}:
                yield node


def cleanup_in_a_generator_that_may_be_abandoned(tree):
    """A compiled generator is not closed when its last reference is dropped, so its `finally` clauses and __exit__()
    methods do not run. A `Job` is allowed, because the scheduler closes it, and so is a context manager."""
    for function in _functions(tree):
        is_job = function.returns is not None and ast.unparse(function.returns).startswith("Job[")
        if not is_job and "contextmanager" not in map(_last_name, function.decorator_list):
            for node in _scope(function.body):
                if isinstance(node, ast.With) or (isinstance(node, ast.Try) and node.finalbody):
                    yield from (inner for inner in _scope([node]) if isinstance(inner, YIELDS))


def next_without_a_default_in_a_generator(tree):
    """StopIteration ends a compiled generator or coroutine as if it had returned, whereas Python raises RuntimeError.
    Pass a default to next(), or catch StopIteration."""
    for function in _functions(tree):
        nodes = list(_scope(function.body))
        if isinstance(function, ast.AsyncFunctionDef) or any(map(_suspends, nodes)):
            guarded = {
                inner
                for node in nodes
                if isinstance(node, ast.Try)
                and any(
                    clause.type and "StopIteration" in ast.unparse(clause.type) for clause in node.handlers
                )
                for inner in _scope(node.body)
            }
            for node in nodes:
                if _callee(node) == "next" and len(node.args) == 1 and node not in guarded:
                    yield node


def lazy_generator_expression(tree):
    """mypyc turns a generator expression into a list, so all items are computed before the first is used. Write a list
    comprehension, or a generator function if the items must be computed on demand."""
    for node in ast.walk(tree):
        is_consumer = isinstance(node, ast.Call) and _last_name(node.func) in EXACT_CONSUMERS
        is_unpacking = isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple | ast.List)
        if not (is_consumer or is_unpacking or isinstance(node, ast.Starred)):
            yield from (child for child in ast.iter_child_nodes(node) if isinstance(child, ast.GeneratorExp))


def one_name_for_different_exceptions(tree):
    """A compiled variable keeps the type of its first use, so an exception of another type causes a TypeError. Use one
    name per exception type in a function."""
    for function in _functions(tree):
        types = {}
        for node in _scope(function.body):
            if isinstance(node, ast.ExceptHandler) and node.name:
                if types.setdefault(node.name, ast.unparse(node.type)) != ast.unparse(node.type):
                    yield node


def final_tuple_of_floats(tree):
    """Reading a `Final` tuple of floats that has a fixed length raises NameError. Declare it as a `Sequence`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.AnnAssign) and isinstance(node.value, ast.Tuple):
            annotation = ast.unparse(node.annotation)
            if "Final" in annotation and "Sequence" not in annotation and "..." not in annotation:
                if {type(getattr(item, "value", None)) for item in node.value.elts} == {float}:
                    yield node


def use_of_a_namespace_dictionary(tree):
    """Compiled objects have no __dict__, and compiled functions have no frame. So vars() fails, locals() returns the
    caller's variables, and a cached_property is computed on every access. Use explicit attributes."""
    for node in ast.walk(tree):
        if _callee(node) in ("vars", "locals") or _last_name(node) in ("__dict__", "cached_property"):
            yield node


def weak_reference(tree):
    """A weak reference to an instance of a compiled class raises TypeError."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom) and "weakref" in ast.unparse(node).split():
            yield node


def chained_assignment_in_a_class_body(tree):
    """mypyc does not compile `a = b = 0` in the body of a class."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            yield from (line for line in node.body if isinstance(line, ast.Assign) and len(line.targets) > 1)


def sockets_of_a_server(tree):
    """asyncio.Server.sockets is declared as a tuple, but uvloop returns a list, which compiled code rejects. A function
    named `ports` is allowed, because only tests call it."""
    for function in _functions(tree):
        if function.name != "ports":
            nodes = ast.walk(function)
            yield from (node for node in nodes if isinstance(node, ast.Attribute) and node.attr == "sockets")


def lazy_import(tree):
    """mypyc accepts `lazy import`, but imports the module immediately. Import it inside the function that needs it."""
    yield from (node for node in ast.walk(tree) if getattr(node, "is_lazy", False))


def _functions(tree):
    return [node for node in ast.walk(tree) if isinstance(node, FUNCTIONS)]


def _scope(nodes):
    """Yields the nodes and their descendants in source order, except for nested functions."""
    for node in nodes:
        if not isinstance(node, FUNCTIONS | ast.Lambda):
            yield node
            yield from _scope(ast.iter_child_nodes(node))


def _suspends(node):
    is_async_comprehension = any(clause.is_async for clause in getattr(node, "generators", ()))
    return is_async_comprehension or isinstance(node, ast.Await | ast.AsyncFor | ast.AsyncWith | YIELDS)


def _callee(node):
    """Returns the source text of the function that a node calls, or None if the node is not a call."""
    return ast.unparse(node.func) if isinstance(node, ast.Call) else None


def _last_name(node):
    """Returns "b" for the expressions `b` and `a.b`, and None for other nodes."""
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else None
