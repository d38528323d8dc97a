"""The implementation of `kvd.fsspec.KvdFileSystem`.

The class is a chain of subclasses, each of which adds one group of methods and uses only the
earlier groups: base.py, metadata.py, directories.py, transfers.py, changes.py and filesystem.py.

The file system is synchronous, and the SDK reads ahead for it. An asynchronous one would slow a
process's first load, and a prefetching reader for PyTorch would help only one format. Reconsider
this if common readers make serial reads that nothing predicts, as PyArrow does.
"""
