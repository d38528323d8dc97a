"""Lets `pickle` find the classes of the modules that have moved.

The pickles of kvd 0.3 and earlier name private modules, and users have them in their checkpoints.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

# Add a line when you move a module that such a pickle names. Never remove a line.
_MODULES = {
    "kvd._compute": "kvd._computed.compute",
    "kvd._connection": "kvd._agent.connection",
    "kvd._formats": "kvd._datasets.formats.formats",
    "kvd._images": "kvd._datasets.images",
    "kvd._locality": "kvd._datasets.locality",
    "kvd._offsets": "kvd._datasets.offsets",
    "kvd._outage": "kvd._client.outage",
    "kvd._parquet": "kvd._datasets.formats.parquet",
    "kvd._permutation": "kvd._datasets.permutation",
    "kvd._ranges": "kvd._datasets.prefetch",
    "kvd._samples": "kvd._datasets.samples",
    "kvd._schema": "kvd._datasets.formats.schema",
    "kvd._sources": "kvd._datasets.sources",
    "kvd._tar": "kvd._datasets.formats.tar",
    "kvd._unpack": "kvd._datasets.formats.unpack",
    "kvd._windows": "kvd._datasets.windows",
    "kvd._zstd": "kvd._datasets.formats.zstd",
}


class _Importer:
    """Imports a module by its former name, but only on demand, since it may need NumPy."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _MODULES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a placeholder, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_MODULES[module.__name__])


sys.meta_path.append(_Importer())
