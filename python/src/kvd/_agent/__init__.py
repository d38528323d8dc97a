"""The connection to the agent: requests, shared memory, open files and locks.

To read ahead, a client sends requests on several connections instead of using threads, because a
fork would break threads and locks.

A client's pickle has only its settings, because libraries such as `datasets` use pickles as cache
keys. Workers get the rest through the pickler of `multiprocessing`.

Python does not retry calls during an outage, because a retry cannot continue a half-written file.
Calls have a default timeout, or a job would hang on a cluster that is gone. The agent pauses that
timeout while only the bucket is down (see Go's package outage).
"""
