"""Without `result_backend_thread_safe`, Celery makes each thread a result backend, and never closes it."""

import gc
from concurrent.futures import ThreadPoolExecutor


def test_the_watch_of_a_thread_is_closed_once_that_thread_has_ended(app):
    app.conf.result_backend_thread_safe = False
    with ThreadPoolExecutor(1) as thread:
        watch = thread.submit(lambda: app.backend.result_consumer._open_watch()).result()
        gc.collect()
        assert not watch.is_closed

    gc.collect()
    assert watch.is_closed
