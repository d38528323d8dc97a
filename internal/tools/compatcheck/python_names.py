"""Prints the public names of the package kvd in a directory, with their members and parameters.

It reads the source instead of importing it, which would need PyTorch and the other extras.
"""

import ast
import functools
import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(sys.argv[1])


def source_of(module: str) -> Path | None:
    path = ROOT.joinpath(*module.split("."))
    return next((p for p in (path / "__init__.py", path.with_suffix(".py")) if p.exists()), None)


def bindings(body: list[ast.stmt]) -> Iterator[tuple[str, ast.stmt]]:
    """Yield the names that statements bind, also under a condition."""
    for statement in body:
        match statement:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name, statement
            case ast.Assign([ast.Name(name), *_]) | ast.AnnAssign(ast.Name(name)):
                yield name, statement
            case ast.ImportFrom(names=aliases):
                yield from ((alias.asname or alias.name, statement) for alias in aliases)
            case ast.If() | ast.Try():
                yield from bindings(statement.body + statement.orelse)


@functools.cache
def globals_of(module: str) -> dict[str, ast.stmt]:
    source = source_of(module)
    return dict(bindings(ast.parse(source.read_bytes()).body)) if source else {}


def resolve(module: str, name: str) -> tuple[str, ast.stmt | None]:
    """Follow imports to the module and the statement that define a name."""
    statement = globals_of(module).get(name)
    if not isinstance(statement, ast.ImportFrom):
        return module, statement
    is_package = ROOT.joinpath(*module.split(".")).is_dir()
    package = module if is_package else module.rpartition(".")[0]
    origin = importlib.util.resolve_name("." * statement.level + (statement.module or ""), package)
    if origin == module:
        return module, None  # a submodule
    return resolve(origin, next(a.name for a in statement.names if (a.asname or a.name) == name))


def members(module: str, statement: ast.stmt | None) -> Iterator[str]:
    """Yield the parameters of a function, or the attributes and methods of a class."""
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
        parameters = statement.args.args + statement.args.kwonlyargs
        yield from (p.arg for p in parameters if p.arg not in ("self", "cls"))
    if not isinstance(statement, ast.ClassDef):
        return
    for base in statement.bases:
        generic = base.value if isinstance(base, ast.Subscript) else base
        yield from members(*resolve(module, ast.unparse(generic)))
    for name, member in bindings(statement.body):
        if name == "__init__":
            yield from members(module, member)
        else:
            yield name
            yield from (f"{name}.{inner}" for inner in members(module, member))
    for node in ast.walk(statement):
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


def public_names(module: str) -> Iterator[str]:
    yield module
    exported = globals_of(module).get("__all__")
    if not isinstance(exported, ast.Assign):
        return  # a command, such as kvd.index
    for name in ast.literal_eval(exported.value):
        yield f"{module}.{name}"
        yield from (f"{module}.{name}.{member}" for member in members(*resolve(module, name)))


for path in sorted(ROOT.glob("kvd/**/*.py")):
    parts = path.relative_to(ROOT).with_suffix("").parts
    for public in public_names(".".join(parts).removesuffix(".__init__")):
        if "._" not in public:
            print(public)
