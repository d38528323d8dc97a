"""PyTorch datasets whose samples are the values of kvd keys, or parts of those values.

`DataLoader` shuffles a dataset, divides it among the ranks, reads ahead, and can resume in the
middle of an epoch. The datasets are map-style, so any other loader can read them too.
`load_safetensors`, `stream_safetensors` and `empty` let kvd read into tensors without a copy.

Importing this module changes nothing in PyTorch.
"""

from ._datasets.dataset import Dataset
from ._datasets.file_datasets import JsonLinesDataset, ParquetDataset, TarDataset, TokenDataset
from ._datasets.image_folder import ImageFolder, _load_image  # noqa: F401 (stored pickles name it)
from ._loader.grouped import GroupedDataset
from ._loader.loader import DataLoader
from ._loader.mixture import Mixture
from ._models.tensors import empty, load_safetensors, stream_safetensors

__all__ = [
    "DataLoader",
    "Dataset",
    "GroupedDataset",
    "ImageFolder",
    "JsonLinesDataset",
    "Mixture",
    "ParquetDataset",
    "TarDataset",
    "TokenDataset",
    "empty",
    "load_safetensors",
    "stream_safetensors",
]
