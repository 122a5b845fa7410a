"""Runs a test's program in a process of its own."""

import subprocess
import sys

PRELUDE = """
import asyncio, ctypes, os, sys, threading, time, traceback, evenkeel, evenkeel.aio
name, client = sys.argv[1], evenkeel.Client(timeout=60)

def has_stream(streams):
    return any(stream.is_open for stream in streams._carriers.copy())

def fork_without_hooks():
    while any(thread.name == "evenkeel-connection" for thread in threading.enumerate()):
        time.sleep(0.02)
    return ctypes.PyDLL(None).fork()

def in_child(work, fork=os.fork):
    if not (child := fork()):
        try:
            work()
        except evenkeel.EvenkeelError as error:
            print(error, flush=True)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""


def run(program, name, first=""):
    """Returns what it has printed."""
    command = [sys.executable, "-c", first + PRELUDE + program, name]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout
