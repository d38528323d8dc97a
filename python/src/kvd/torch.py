"""PyTorch datasets whose samples are the values of kvd keys, or parts of those values.

`DataLoader` shuffles a dataset, divides it among the ranks, reads ahead, and can resume in the
middle of an epoch. The datasets are map-style, so any other loader can read them too.
`load_safetensors`, `stream_safetensors` and `empty` let kvd read into tensors without a copy.
`Checkpoints` saves a job while it trains, and restores it.

Importing this module changes nothing in PyTorch.
"""

from typing import TYPE_CHECKING

from . import _pickles
from ._base.lazy import importer
from ._datasets.dataset import Dataset
from ._datasets.file_datasets import JsonLinesDataset, ParquetDataset, TarDataset, TokenDataset
from ._datasets.image_folder import ImageFolder, _load_image  # noqa: F401 (stored pickles name it)
from ._loader.grouped import GroupedDataset
from ._loader.loader import DataLoader
from ._loader.mixture import Mixture
from ._models.save import save_safetensors
from ._models.tensors import empty, load_safetensors, stream_safetensors

if TYPE_CHECKING:
    from ._checkpoints.manager import Checkpoints
    from ._checkpoints.reader import StorageReader
    from ._checkpoints.writer import StorageWriter
else:
    # Importing torch.distributed.checkpoint would slow down the start of each loader's worker.
    __getattr__ = importer(
        __name__,
        {
            "Checkpoints": "kvd._checkpoints.manager",
            "StorageReader": "kvd._checkpoints.reader",
            "StorageWriter": "kvd._checkpoints.writer",
        },
    )

__all__ = [
    "Checkpoints",
    "DataLoader",
    "Dataset",
    "GroupedDataset",
    "ImageFolder",
    "JsonLinesDataset",
    "Mixture",
    "ParquetDataset",
    "StorageReader",
    "StorageWriter",
    "TarDataset",
    "TokenDataset",
    "empty",
    "load_safetensors",
    "save_safetensors",
    "stream_safetensors",
]

_pickles.publish(__name__)
