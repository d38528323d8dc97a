"""The formats of the files that hold many samples, and of their indexes and copies."""
