"""The program of test_endings.py, which saves one file and ignores its children's exit statuses.

Usage: ending_job.py URL OPENER ENDING PROCESS BUCKET_HOST FAULTS
"""

import contextlib
import http.client
import multiprocessing
import os
import sys
import threading

NEW = "new checkpoint\n" * 100
kept = []


def open_with_client(url):
    import kvd

    return kvd.Client(url, writable=True).open("model", "wb")


def open_with_file_system(url):
    import fsspec

    return fsspec.filesystem("kvd", writable=url).open(f"{url}/model", "w", compression="gzip")


def open_with_fsspec(url):
    import fsspec

    return fsspec.open(f"kvd://{url}/model", "w", writable=url)


def open_with_cache(url):
    import fsspec

    return fsspec.open(f"simplecache::kvd://{url}/model", "wb", kvd={"writable": url})


OPENERS = {
    "Client.open": open_with_client,
    "fs.open": open_with_file_system,
    "fsspec.open": open_with_fsspec,
    "simplecache": open_with_cache,
}


def end_block(opened):
    with opened as file:
        write(file, NEW)


def close(opened):
    write(enter(opened), NEW).close()


def raise_in_block(opened):
    with contextlib.suppress(IndexError), opened as file:
        write(file, "fragment")
        raise IndexError


def abort(opened):
    file = write(enter(opened), "fragment")
    getattr(file, "buffer", file).abort()


def close_in_handler(opened):
    file = write(enter(opened), "fragment")
    try:
        raise IndexError
    except IndexError:
        file.close()


def exit_in_block(opened):
    with opened as file:
        write(file, "fragment")
        sys.exit(0)


def stop_generator(opened):
    def steps():
        with opened as file:
            while True:
                yield write(file, "fragment")

    list(zip(range(2), steps(), strict=False))


def close_in_finalizer(opened):
    class Wrapper:
        def __del__(self):
            self.file.close()

    Wrapper().file = write(enter(opened), "fragment")


def leave_open(opened):
    kept.append(write(enter(opened), "fragment"))


STORING = [end_block, close]
TELLING = [raise_in_block, abort]
LOSING = [close_in_handler, exit_in_block, stop_generator, close_in_finalizer, leave_open]
ENDINGS = {ending.__name__: ending for ending in STORING + TELLING + LOSING}


def enter(opened):
    return opened.open() if hasattr(opened, "open") else opened


def write(file, text):
    """Write to an open file. The bucket's faults begin only now, so that the file can be opened."""
    host, faults = sys.argv[5:]
    with contextlib.closing(http.client.HTTPConnection(host)) as connection:
        connection.request("PUT", "/-/faults", faults)
        connection.getresponse()
    file.write(text if hasattr(file, "encoding") else text.encode())
    return file


def save(*_):
    url, opener, ending = sys.argv[1:4]
    ENDINGS[ending](OPENERS[opener](url))


def task(*_):
    with contextlib.suppress(SystemExit):  # a pool would wait forever for this result
        save()


def in_late_thread():
    """Save in a thread, after the main thread has finished."""
    threading.Thread(target=lambda: (threading.main_thread().join(), save())).start()


def in_child(method, target=save):
    child = multiprocessing.get_context(method).Process(target=target)
    child.start()
    child.join()


def in_plain_fork():
    if not os.fork():
        save()
        os._exit(0)
    os.wait()


def in_pool():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.map(task, [0])


def in_executor(work=task):
    from concurrent.futures import ProcessPoolExecutor

    with ProcessPoolExecutor(1) as executor:
        executor.submit(work).result()


def in_joblib():
    import ending_job  # joblib would pickle the functions of __main__ by value
    import joblib

    joblib.Parallel(2)([joblib.delayed(ending_job.task_with_arguments)(sys.argv)])


def task_with_arguments(arguments):
    sys.argv = arguments
    task()


def in_loader():
    from torch.utils.data import DataLoader

    list(DataLoader([0], num_workers=1, collate_fn=task))


def in_rank():
    import torch.multiprocessing

    torch.multiprocessing.spawn(save)


def importing_kvd(start):
    def import_and_start():
        import kvd  # noqa: F401

        start()

    return import_and_start


def kinds(others, workers):
    """Return the kinds of process. Only workers also run below a main process that lacks kvd."""
    with_kvd = {name: importing_kvd(start) for name, start in (others | workers).items()}
    return with_kvd | {f"{name}, main lacks kvd": start for name, start in workers.items()}


PROCESSES = kinds(
    {
        "main": save,
        "thread": in_late_thread,
        "thread of a fork": lambda: in_child("fork", in_late_thread),
        "spawn": lambda: in_child("spawn"),
        "forkserver": lambda: in_child("forkserver"),
        "os.fork": in_plain_fork,
    },
    workers={
        "pool": in_pool,
        "executor": in_executor,
        "pool of an executor": lambda: in_executor(in_pool),
    },
)
LIBRARY_PROCESSES = kinds({"rank": in_rank}, workers={"joblib": in_joblib, "loader": in_loader})

if __name__ == "__main__":
    (PROCESSES | LIBRARY_PROCESSES)[sys.argv[4]]()
