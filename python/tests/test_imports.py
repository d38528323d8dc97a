"""The direction of the package's imports, including those in functions and for type checkers."""

import ast
import graphlib
import importlib.util
import subprocess
import sys
from pathlib import Path

import kvd

PACKAGE = Path(kvd.__file__).parent
PUBLIC = ["__init__", "fsspec", "index", "lightning", "pickles", "torch", "transformers"]

# The private files and directories at the top of the package, and what each of them may import.
COMMON = {"_errors", "_base", "_types"}
LAYERS = {
    "_moved": set(),
    "_pickles": set(),
    "_errors": set(),
    "_base": {"_errors"},
    "_types": {"_errors", "_base"},
    "_agent": COMMON,
    "_computed": COMMON | {"_agent"},
    "_client": COMMON | {"_agent", "_computed"},
    "_datasets": COMMON | {"_agent", "_client", "_pickles"},
    "_indexer": COMMON | {"_agent", "_client", "_datasets"},
    "_loader": COMMON | {"_agent", "_client", "_datasets"},
    "_frameworks": COMMON | {"_loader"},
    "_models": COMMON | {"_agent", "_client"},
    "_checkpoints": COMMON | {"_agent", "_client", "_datasets"},
    "_fsspec": COMMON | {"_agent", "_client"},
}


def source_of(module):
    """Return the file of one of the package's modules, relative to the package, or None."""
    package, *parts = module.split(".")
    if package != "kvd":
        return None
    candidates = [Path(*parts, "__init__.py"), Path("/".join(parts) + ".py")]
    return next((file for file in candidates if (PACKAGE / file).exists()), None)


def imports_of(file):
    package = ".".join(["kvd", *file.parent.parts])
    imported = set()
    for node in ast.walk(ast.parse((PACKAGE / file).read_bytes())):
        if isinstance(node, ast.Import):
            imported.update(source_of(alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                imported.add(source_of(f"{module}.{alias.name}") or source_of(module))
    return imported - {None}


def layer_of(file):
    return file.parts[0].removesuffix(".py")


def test_imports_run_one_way():
    files = [path.relative_to(PACKAGE) for path in PACKAGE.rglob("*.py")]
    imports = {file: imports_of(file) for file in files}
    assert set(map(layer_of, files)) == {*LAYERS, *PUBLIC}

    forbidden = [
        f"{file} imports {other}"
        for file in files
        if layer_of(file) in LAYERS
        for other in imports[file]
        if layer_of(other) not in {layer_of(file), *LAYERS[layer_of(file)]}
    ]
    assert not forbidden

    directories = {file.parent: set() for file in files}
    for file in files:
        if file.parent != Path():
            directories[file.parent] |= {other.parent for other in imports[file]} - {file.parent}
    for graph in LAYERS, directories, imports:
        graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which shows the cycle


def test_public_modules_define_nothing():
    for name in PUBLIC:
        nodes = ast.walk(ast.parse((PACKAGE / f"{name}.py").read_bytes()))
        assert not [node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)]


def test_client_needs_only_the_standard_library():
    program = "import sys; old = set(sys.modules); import kvd; print(*set(sys.modules) - old)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    packages = {module.partition(".")[0] for module in modules}
    assert packages - sys.stdlib_module_names - {"__mp_main__"} == {"kvd"}
