"""Decides which files belong to a dataset, from their names and the dataset's card."""
