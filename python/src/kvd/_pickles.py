"""Gives everything that a pickle may contain a public name, so that private modules can move.

A pickle names each class and function by its `__module__` and `__qualname__`. Users store such
pickles, often without knowing it. For example, Lightning's `save_hyperparameters` puts a dataset or
a client into every checkpoint, and none of that checkpoint loads if one of the names is missing.
"""

import importlib
import sys
from types import FunctionType
from typing import Any, ForwardRef

# The names in kvd.pickles, and where their objects are today. Never remove or change a name.
PARTS = {
    "AgentError": "_errors.AgentError",
    "HungError": "_agent.connection.HungError",
    "Pool": "_agent.connection.Pool",
    "Scope": "_agent.connection.Scope",
    "RangeFetcher": "_agent.ranges.RangeFetcher",
    "OutagePolicy": "_client.outage.OutagePolicy",
    "ComputeCache": "_computed.compute.ComputeCache",
    "Index": "_datasets.formats.formats.Index",
    "ParquetDecoder": "_datasets.formats.parquet.Decoder",
    "Decoder": "_datasets.formats.unpack.Decoder",
    "decompress": "_datasets.formats.zstd.decompress",
    "load_image": "_datasets.image_folder._load_image",
    "Images": "_datasets.images.Images",
    "Owner": "_datasets.locality.Owner",
    "OwnerMap": "_datasets.locality.OwnerMap",
    "Offsets": "_datasets.offsets.Offsets",
    "Interleaving": "_datasets.permutation.Interleaving",
    "Permutation": "_datasets.permutation.Permutation",
    "Spans": "_datasets.permutation.Spans",
    "Windows": "_datasets.permutation.Windows",
    "Prefetcher": "_datasets.prefetch.Prefetcher",
    "IndexedSamples": "_datasets.samples.IndexedSamples",
    "RunOwners": "_datasets.samples._RunOwners",
    "SampleFetcher": "_datasets.samples._SampleFetcher",
    "TokenSamples": "_datasets.samples.TokenSamples",
    "KeyList": "_datasets.sources.KeyList",
    "Listing": "_datasets.sources.Listing",
    "Part": "_datasets.sources.Part",
    "PositionFetcher": "_datasets.sources._PositionFetcher",
    "RecordFetcher": "_datasets.sources._RecordFetcher",
    "FetchMonitor": "_datasets.windows.FetchMonitor",
    "WindowHints": "_datasets.windows.WindowHints",
    "Hints": "_loader.cache.Hints",
    "LoopTimer": "_loader.cache.LoopTimer",
    "Claim": "_loader.epochs._Claim",
    "EpochCheck": "_loader.epochs.EpochCheck",
    "Job": "_loader.job.Job",
    "Combination": "_loader.layout.Combination",
    "Groups": "_loader.layout.Groups",
    "Layout": "_loader.layout.Layout",
    "Leaf": "_loader.layout.Leaf",
    "Selection": "_loader.layout.Selection",
    "Pipeline": "_loader.loader._Pipeline",
    "convert_only": "_loader.loader._convert_only",
    "start_persistent_worker": "_loader.loader._start_persistent_worker",
    "Component": "_loader.order.Component",
    "Interleaved": "_loader.order._Interleaved",
    "Permuted": "_loader.order._Permuted",
    "Windowed": "_loader.order._Windowed",
    "Padding": "_loader.padding.Padding",
    "Cursor": "_loader.plan.Cursor",
    "Options": "_loader.plan.Options",
    "Plan": "_loader.plan.Plan",
    "Progress": "_loader.progress.Progress",
    "Reader": "_loader.reader.Reader",
    "Task": "_loader.reader.Task",
    "Tasks": "_loader.reader.Tasks",
    "collate_batch": "_loader.reader.collate_batch",
}


def _locate(name: str) -> tuple[str, str]:
    module, _, attribute = PARTS[name].rpartition(".")
    return f"kvd.{module}", attribute


def find_part(name: str) -> Any:
    """Return an attribute of `kvd.pickles`. Its module is imported now, as it may need PyTorch."""
    if name not in PARTS:
        raise AttributeError(f"module 'kvd.pickles' has no attribute {name!r}")
    module, attribute = _locate(name)
    return getattr(importlib.import_module(module), attribute)


def _move(public: Any, module: str) -> None:
    if isinstance(public, type):
        # Postponed annotations of a class would otherwise be looked up in its new module.
        annotations = vars(public).get("__annotations__", {})
        for name, text in annotations.items():
            if isinstance(text, str):
                annotations[name] = ForwardRef(text, module=public.__module__)
    public.__module__ = module


def publish(module: str) -> None:
    """Rename what a public module exports, and the parts that have been imported along with it."""
    attributes = vars(sys.modules[module])
    for name in attributes["__all__"]:
        if isinstance(attributes.get(name), type | FunctionType):
            _move(attributes[name], module)
    rename_parts()


def rename_parts() -> None:
    """Rename the parts that exist. A module that is imported only on demand calls it at its end."""
    for name in PARTS:
        source, attribute = _locate(name)
        if part := getattr(sys.modules.get(source), attribute, None):
            part.__module__ = "kvd.pickles"
            part.__qualname__ = name
