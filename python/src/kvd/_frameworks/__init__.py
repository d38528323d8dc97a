"""Lets training frameworks use `kvd.torch.DataLoader`."""
