"""The lasting names by which pickles refer to the parts of kvd's clients, datasets and loaders.

Only `pickle` has a use for them.
"""

from ._pickles import find_part as __getattr__  # noqa: F401
