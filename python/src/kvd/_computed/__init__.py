"""Computed values, which `Client.get_or_compute` caches."""
