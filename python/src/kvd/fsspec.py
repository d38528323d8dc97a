"""The fsspec file system for URLs such as `kvd://s3://bucket/key`.

Installing kvd registers the file system with fsspec.
"""

from ._fsspec.filesystem import KvdFileSystem

__all__ = ["KvdFileSystem"]
