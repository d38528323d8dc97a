"""The implementation of `kvd.fsspec.KvdFileSystem`.

The class is a chain of subclasses, each of which adds one group of methods and uses only the
earlier groups: base.py, metadata.py, directories.py, transfers.py, changes.py and filesystem.py.
"""
