"""Waits for results in one style of concurrency, and prints the outcomes as JSON. It needs only Celery.

    python program.py STYLE URL orders|burst|fork|failover JSON

STYLE is `threads`, `gevent` or `eventlet`, where all waiters share a backend, or `own-backends`, where each
thread has one. With `preloaded`, gevent patches a process that has already waited for a result.
"""

# ruff: noqa: E402  the imports follow the patch

import sys

STYLE, URL, COMMAND, ARGUMENT = sys.argv[1:]


def patch():
    if STYLE == "eventlet":
        import eventlet

        eventlet.monkey_patch()
    else:
        from gevent import monkey

        monkey.patch_all()


if STYLE in ("gevent", "eventlet"):
    patch()

import gc
import json
import os
import threading
import uuid
import weakref

from celery import Celery
from celery.exceptions import TimeoutError as ResultTimeout

PATIENCE_S = float(os.environ["PATIENCE_S"])
"""For a wait that must end with a result."""
BRIEF_S = 0.01
SPARE_LOOP_REFERENCES = 100

# With tq as the broker, Celery's greenlet asks about ended tasks, and a fork must not copy a request.
app = Celery(backend=URL, broker="memory://" if URL.startswith("redis") or COMMAND == "fork" else URL)
if STYLE == "own-backends" or URL.startswith("redis"):  # tq shares its backend by default
    app.conf.result_backend_thread_safe = STYLE != "own-backends"
writer = Celery(backend=URL, broker="memory://", set_as_current=False)


def finish(task_id, value):
    if value == "failure":
        writer.backend.mark_as_failure(task_id, KeyError(value))
    else:
        writer.backend.mark_as_done(task_id, value)


def outcome(result, timeout=PATIENCE_S):
    try:
        value = result.get(timeout=timeout, propagate=False)
    except ResultTimeout:
        return "timeout"
    except Exception as error:  # noqa: BLE001
        return repr(error)
    return [plain(each) for each in value] if isinstance(value, list) else plain(value)


def plain(value):
    return value.args[0] if isinstance(value, KeyError) else value


def start(function, *args):
    """Return a function that waits for the call's value."""
    values = []
    thread = threading.Thread(target=lambda: values.append(function(*args)), daemon=True)
    thread.start()
    return lambda: thread.join() or values[0]


def together(function, items):
    return [join() for join in [start(function, each) for each in items]]


def run_order(order):
    """Return an outcome for each action that has one. `orders.py` describes the actions."""
    ids = [str(uuid.uuid4()) for _ in order["values"]]
    held = [app.AsyncResult(each) for each in ids]
    finished, outcomes, groups = set(), [], []

    def new_group():
        return app.GroupResult(str(uuid.uuid4()), [app.AsyncResult(each) for each in ids])

    def wait_now(result, will_end):
        value = outcome(result, PATIENCE_S if will_end else BRIEF_S)
        return lambda: value

    def call_back(result):
        calls = []
        result.then(calls.append)
        return lambda: [outcome(result), len(calls)]

    for action, task in order["actions"]:
        result = held[task] if action.endswith("held") else app.AsyncResult(ids[task])
        if action == "finish":
            finish(ids[task], order["values"][task])
            finished.add(task)
        elif action in ("get new", "get held"):
            outcomes.append(wait_now(result, task in finished))
        elif action in ("start new", "start held"):
            outcomes.append(start(outcome, result))
        elif action == "then":
            outcomes.append(call_back(result))
        elif action == "ready held":
            outcomes.append(lambda is_ready=result.ready(): is_ready)  # noqa: B008
        elif action == "hold group":
            groups.append(new_group())
        elif action == "join":
            outcomes.append(wait_now(groups[-1] if groups else new_group(), len(finished) == len(ids)))
        elif action == "start join":
            outcomes.append(start(lambda: outcome(new_group())))
        del result  # which is all that "drop" does
    return [each() for each in outcomes]


def wait_for_new_task(value):
    result = app.AsyncResult(str(uuid.uuid4()))
    join = start(outcome, result)
    finish(result.id, value)
    return join(), weakref.ref(result)


def run_burst(count):
    """The first waits of the process begin together, and each result comes only after a timeout."""
    results = [app.AsyncResult(str(uuid.uuid4())) for _ in range(count)]
    begun = threading.Event()
    joins = [start(lambda each=each: begun.wait() and outcome(each)) for each in results]
    begun.set()
    assert outcome(app.AsyncResult(str(uuid.uuid4())), BRIEF_S) == "timeout"
    for number, result in enumerate(results):
        finish(result.id, number)
    return [join() for join in joins]


def run_fork(count):
    """Both processes wait for a task that the parent had begun to watch, and for new ones."""
    inherited = app.AsyncResult(str(uuid.uuid4()))
    # This connects. A greenlet that is connecting during a fork would go on in both processes, on one socket.
    assert not inherited.ready()
    assert outcome(inherited, BRIEF_S) == "timeout"
    reading, writing = os.pipe()
    is_child = (pid := os.fork()) == 0
    if is_child:
        finish(inherited.id, "inherited")
    values, references = zip(*together(wait_for_new_task, range(count)), strict=True)
    report = {"inherited": outcome(inherited), "new": values}
    gc.collect()
    report["kept"] = sum(each() is not None for each in references)
    if is_child:
        os.write(writing, json.dumps(report).encode())
        os._exit(0)
    os.close(writing)
    os.waitpid(pid, 0)
    return [report, json.loads(os.read(reading, 65536))]


def run_failover(ids):
    """The test stores the first result once it has killed the leader, and then the others."""
    joins = [start(lambda each=each: outcome(app.AsyncResult(each))) for each in ids * 2]
    assert outcome(app.AsyncResult(ids[0]), BRIEF_S) == "timeout"
    print(json.dumps({"event": "waiting"}), flush=True)
    return [join() for join in joins]


def keep_loop_running():
    """gevent can miscount its loop's events when a native thread wakes a greenlet, and then raises LoopExit.

    The listener that began before the patch is such a thread.
    """
    import gevent

    for _ in range(SPARE_LOOP_REFERENCES):
        gevent.get_hub().loop.ref()


if STYLE == "preloaded":
    finish(first := str(uuid.uuid4()), 1)
    assert outcome(app.AsyncResult(first)) == 1
    patch()
    keep_loop_running()

commands = {
    "orders": lambda orders: together(run_order, orders),
    "burst": run_burst,
    "fork": run_fork,
    "failover": run_failover,
}
print(json.dumps({"event": "done", "outcomes": commands[COMMAND](json.loads(ARGUMENT))}), flush=True)
os._exit(0)
