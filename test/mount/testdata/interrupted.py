"""Makes one kind of call on a file once standard input is closed, and prints how it has ended."""

import ctypes
import mmap
import os
import signal
import sys

call, path = sys.argv[1:]
# A background job starts with SIGINT ignored.
signal.signal(signal.SIGINT, signal.default_int_handler)
fd = os.open(path, os.O_RDWR if call == "close" else os.O_RDONLY)
size = os.fstat(fd).st_size
middle = size // 2  # The mount has not fetched this far ahead.
if call == "fault":
    mapping = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
if call == "close":
    os.write(fd, b"new")


def read_despite_signals() -> None:
    """Reads like a C library that does not repeat the call after EINTR."""
    for number in (signal.SIGALRM, signal.SIGURG, signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, True)
    signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
    buffer = ctypes.create_string_buffer(1)
    assert ctypes.CDLL(None).pread(fd, buffer, ctypes.c_size_t(1), ctypes.c_int64(middle)) == 1
    signal.setitimer(signal.ITIMER_REAL, 0)


calls = {
    "read": lambda: os.pread(fd, 1, middle),
    "signals": read_despite_signals,
    "fault": lambda: mapping[middle],
    "lookup": lambda: os.stat(path + ".other"),
    "listing": lambda: os.listdir(os.path.dirname(path)),
    "close": lambda: os.close(fd),
}
print("ready", flush=True)
sys.stdin.read()
try:
    calls[call]()
    print("done", flush=True)
except KeyboardInterrupt:
    print("interrupted", flush=True)
