"""Reduces a tree's tests to those that use only public interfaces.

A test stays unless its code, its fixtures or the test code that they refer to use an internal name of the product, a
private attribute, or a fake client, which imitates private methods. The launcher in tools/ is exempt, because it only
starts programs.
"""

import ast
import copy
import functools
import re

from tests.compat.previous.wording import ignore_wording

PUBLIC_MODULE = re.compile(
    r"kvstore\.(client(\.(sync|errors|recipes))?|discovery(\.announce)?|testing|rpc|pb.*|demo.*"
    r"|cli\.(start|main)"
    # These modules are internal, but only encode or read what is public: keys, RPCs, HTTP/2 and the status.
    r"|(shared|catalog)\.(instance|routes|shares)"
    r"|client\.rpc\.methods|transport\.wire\.(frames|messages)|up\.status)"
)


class Sources:
    """The test code of a source tree."""

    def __init__(self, tree):
        self.tree = tree
        self.modules = {path: ast.parse(path.read_text()) for path in (tree / "tests").rglob("*.py")}
        self.definitions = {}
        for path, module in self.modules.items():
            for statement in module.body:
                self.definitions |= {(path, name): node for name, node in bindings(statement).items()}

    def uses_internals(self, path, node, seen):
        """Returns whether a node of the module at `path`, or test code that it refers to, uses an internal name."""
        if node is None or node in seen:
            return False
        seen.add(node)
        if isinstance(node, ast.ClassDef) and "fake client" in (ast.get_docstring(node) or ""):
            return True
        for kind, name in references(node):
            places = []
            if kind is ast.Attribute:
                return True
            if kind is ast.Name:
                places = [(path, name)]
            elif kind is ast.arg:
                places = [(file, name) for file in fixture_files(path)]
            elif name.startswith("tests."):
                module, file = locate(self.tree, name)
                if module == name and self.uses_internals(file, self.modules[file], seen):
                    return True
                places = [(file, name.rpartition(".")[2])]
            elif (module := locate(self.tree, name)[0]) not in (None, "kvstore"):  # a label is not a module
                if not PUBLIC_MODULE.fullmatch(module) or "._" in name:
                    return True
            if any(self.uses_internals(place[0], self.definitions.get(place), seen) for place in places):
                return True
        return False

    def write_public_tests(self, destination, is_wanted):
        """Writes the test code below `destination`, and returns the files that still have a test. `is_wanted` gets
        the node ID of each test function. The launcher is rewritten too, so that one missing internal name does not
        hide the tests of all proxies."""
        for path in (self.tree / "tools/launcher").glob("*.py"):
            body = [
                optional(each) if ast.unparse(each).startswith("from kvstore.") else each
                for each in ast.parse(path.read_text()).body
            ]
            (destination / path.relative_to(self.tree)).write_text(ast.unparse(ast.Module(body, [])))
        files = set()
        for path, module in self.modules.items():
            file, kept = path.relative_to(self.tree), []
            for statement in module.body:
                name = getattr(statement, "name", "")
                if not (path.name.startswith("test_") and name.startswith(("test_", "Test"))):
                    kept.append(
                        optional(statement) if self.uses_internals(path, statement, set()) else statement
                    )
                elif is_wanted(f"{file}::{name}") and not self.uses_internals(path, statement, set()):
                    kept.append(statement)
                    files.add(str(file))
            (destination / file).write_text(ast.unparse(ignore_wording(ast.Module(copy.deepcopy(kept), []))))
        return sorted(files)


@functools.cache
def locate(tree, dotted_name):
    """Returns the name and path of the module that a dotted name is or belongs to, or None for both."""
    for module in dotted_name, dotted_name.rpartition(".")[0]:
        for suffix in ".py", "/__init__.py":
            if (path := tree / (module.replace(".", "/") + suffix)).exists():
                return module, path
    return None, None


@functools.cache
def fixture_files(path):
    return [path, *(parent / "conftest.py" for parent in path.parents if (parent / "conftest.py").exists())]


def bindings(statement):
    """Returns the node behind each name that a statement defines. An import yields its dotted name as a constant."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        package = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
        return {alias.asname or alias.name: ast.Constant(package + alias.name) for alias in statement.names}
    if isinstance(statement, ast.Assign):
        return {name: statement for target in statement.targets for _, name in references(target)}
    return {statement.name: statement} if hasattr(statement, "name") else {}


@functools.cache
def references(root):
    """Returns the variables, parameters, private attributes and dotted names below a node, with their node types."""
    found = set()
    for node in ast.walk(root):
        match node:
            case ast.Name(id=name) | ast.arg(arg=name):
                found.add((type(node), name))
            case ast.Attribute(attr=name) if re.match("_[a-z]", name) and ast.unparse(node.value) not in (
                "self",
                "os",
            ):
                found.add((ast.Attribute, name))
            case ast.Constant(value=str(name)) if re.fullmatch(r"(kvstore|raft|tests)(\.\w+)+", name):
                found.add((ast.Constant, name))
            case ast.Import() | ast.ImportFrom():
                found.update(*map(references, bindings(node).values()))
    return found


def optional(statement):
    """Wraps a statement, so that an internal name that no longer exists does not break the module's public tests."""
    (wrapper,) = ast.parse("try: pass\nexcept (ImportError, NameError, AttributeError): pass").body
    wrapper.body = [statement]
    return wrapper
