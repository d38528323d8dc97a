"""The connection to the agent: requests, shared memory, open files and locks.

To read ahead, a client sends requests on several connections instead of using threads, because a
fork would break threads and locks.

A client's pickle has only its settings, because libraries such as `datasets` use pickles as cache
keys. Workers get the rest through the pickler of `multiprocessing`.
"""
