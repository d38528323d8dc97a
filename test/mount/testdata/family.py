"""Run a tree of processes that share one descriptor of a file, one step at a time.

Usage: family.py FILE STEP...

A step is "PROCESS ACTION [ARGUMENT]". Processes are numbered from 0, which exists at the start.
Each step has taken effect before the next begins. The script prints the steps that failed.
"""

import errno
import os
import select
import signal
import sys

FLAGS = {"replace": os.O_TRUNC, "edit": 0, "append": os.O_APPEND}

path = sys.argv[1]
steps = [step.split(maxsplit=2) for step in sys.argv[2:]]
commands = {step[0]: os.pipe() for step in steps}
replies = os.pipe()


def reply(value):
    os.write(replies[1], str(value).encode())


def serve(name):
    """Carry out the steps of one process, and of those that it becomes by forking."""
    fd = None
    reply(os.getpid())
    while True:
        action, _, argument = os.read(commands[name][0], 4096).decode().partition(" ")
        try:
            if action == "open":
                fd = os.open(path, os.O_WRONLY | os.O_CREAT | FLAGS[argument], 0o644)
            elif action == "write":
                os.write(fd, argument.encode())
            elif action == "redirect" and fd != int(argument):
                os.dup2(fd, int(argument))
                os.close(fd)
                fd = int(argument)
            elif action == "sync":
                os.fsync(fd)
            elif action == "close":
                os.close(fd)
            elif action == "exit":
                os._exit(0)
            elif action == "fork":
                if os.fork() == 0:
                    name = argument
                    reply(os.getpid())
                continue
            reply("ok")
        except OSError as e:
            reply(errno.errorcode[e.errno])


def receive():
    return os.read(replies[0], 4096).decode()


if os.fork() == 0:
    serve("0")
processes = {"0": os.pidfd_open(int(receive()))}
for name, action, *argument in steps:
    if action == "kill":
        signal.pidfd_send_signal(processes[name], signal.Signals[argument[0]])
    else:
        os.write(commands[name][1], " ".join([action, *argument]).encode())
    if action in ("kill", "exit"):
        select.select([processes[name]], [], [])  # the process has closed its files by then
    elif action == "fork":
        processes[argument[0]] = os.pidfd_open(int(receive()))
    elif (result := receive()) != "ok":
        print(name, action, result)
