import logging
from concurrent.futures import ThreadPoolExecutor

from tq.worker.executors.interrupt import release_logging_locks


def is_free(lock):
    def try_it():
        if is_acquired := lock.acquire(blocking=False):
            lock.release()
        return is_acquired

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(try_it).result()


def test_a_thread_releases_only_the_logging_locks_that_it_holds(monkeypatch):
    own, foreign = logging.Handler(), logging.Handler()
    monkeypatch.setattr(logging.getLogger("tests.interrupted"), "handlers", [own, foreign])
    own.acquire()
    own.acquire()
    with ThreadPoolExecutor(1) as holder:
        holder.submit(foreign.acquire).result()

        release_logging_locks()

        assert (is_free(own.lock), is_free(foreign.lock)) == (True, False)
        holder.submit(foreign.release).result()
