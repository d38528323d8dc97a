"""The datasets of `kvd.torch`, and the sources from which they read their samples."""
