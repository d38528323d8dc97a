"""Builds the indexes that TarDataset, JsonLinesDataset and ParquetDataset need."""

from ._indexer.command import main

if __name__ == "__main__":
    main()
