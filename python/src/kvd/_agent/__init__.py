"""The connection to the agent: requests, shared memory, open files and locks."""
