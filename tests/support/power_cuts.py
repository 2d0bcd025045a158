"""Ends all processes of a job at once."""

import signal
import time
from contextlib import suppress

import psutil


def cut_power(job):
    """All processes stop before any ends, so that none can react."""
    found = []
    while job.poll() is None and (new := set(list_processes(job)).difference(found)):
        found += new
        send(new, signal.SIGSTOP)
    send(found, signal.SIGKILL)
    job.wait()
    for process in found:
        with suppress(psutil.NoSuchProcess):
            while process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:  # (a thread keeps the locks)
                time.sleep(0.005)


def list_processes(job):
    with suppress(psutil.NoSuchProcess):
        return [top := psutil.Process(job.pid), *top.children(recursive=True)]
    return []


def send(receivers, number):
    for process in receivers:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
