"""Loads the weights of models into tensors."""
