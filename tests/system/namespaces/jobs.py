"""An application that uses each kind of connection and request that a worker can need."""

import ctypes
import os

from tq import App, current, group


def make_app(*address, **settings):
    app = App(*address, **settings)

    @app.task(name="double")
    def double(number):
        return 2 * number

    @app.task(name="where", kind="process")
    def where():
        """Send from a child process."""
        return app.client.namespace(), double.send(1).id

    @app.task(name="order")
    def order(count):
        ctx = current()
        ctx.step("note", lambda: app.client.kv.put("note", b"seen").written)
        ctx.compensate("undo", double.s(0))
        doubled = ctx.call("double", group([double.s(number) for number in range(count)]))
        app.client.topics.publish("orders", b"priced")
        double.options(delay="1d").send(0).cancel()
        return sum(doubled), ctx.wait_for_signal("approved")

    @app.task(name="hold_gil")
    def hold_gil(path):
        while not os.path.exists(path):
            ctypes.PyDLL(None).sleep(3)

    @app.cron("0 3 * * *", name="nightly", queue=os.environ.get("JOBS_QUEUE", "default"))
    def nightly():
        return app.client.namespace()

    return app, {"double": double, "where": where, "order": order, "hold_gil": hold_gil}


app, _ = make_app()
