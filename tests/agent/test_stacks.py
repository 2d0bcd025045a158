"""The stack of another thread is read without a garbage collection, in which Python 3.11 can crash."""

import gc
import threading

from stretto.agent.implicit import frames_of


def test_no_collection_runs_while_frames_are_read() -> None:
    reached, done, collections = threading.Event(), threading.Event(), []

    def descend(depth):
        return descend(depth - 1) if depth else (reached.set(), done.wait())

    def count(phase, _):
        collections.append(phase)

    (thread := threading.Thread(target=descend, args=(300,))).start()
    reached.wait()
    thresholds = gc.get_threshold()
    gc.set_threshold(10)
    gc.callbacks.append(count)
    try:
        frames = frames_of(thread.ident)
    finally:
        gc.callbacks.remove(count)
        gc.set_threshold(*thresholds)
        done.set()
        thread.join()
    assert [frame.f_code.co_name for frame in frames].count("descend") == 301
    assert collections.count("start") < 10  # (some may run before and after; one for every ten frames would be 30)
    assert gc.isenabled()
