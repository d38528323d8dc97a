"""The implementation of `python -m kvd.index`."""
