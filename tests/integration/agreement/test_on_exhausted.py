"""A task with `on_exhausted="park"` is parked, retried and cancelled alike under `tq_app` and on a broker."""

from tq import current


def test_a_bug_in_a_child_parks_its_caller(world):
    app, effects, is_broken = world.app, [], [True]
    refund = app.task(name="exhausted.refund")(lambda: effects.append("refund"))
    ship = app.task(name="exhausted.ship", max_retries=0)(lambda: 1 / 0 if is_broken else "shipped")

    @app.task(name="exhausted.order", on_exhausted="park")
    def order():
        ctx = current()
        ctx.step("charge", effects.append, "charge")
        ctx.compensate("refund", refund.si())
        return ctx.call("ship", ship.si())

    retried, dropped, refunded = handles = [order.send() for _ in range(3)]
    world.until(lambda: all(each.info().is_parked for each in handles))
    assert (app.client.stats().exhausted_count, effects) == (3, ["charge"] * 3)

    is_broken.clear()
    dropped.cancel(compensate=False)
    refunded.cancel()
    retried.retry()

    assert world.finish(retried) == "shipped"
    world.until(lambda: "refund" in effects)
    assert (effects.count("refund"), app.client.stats().exhausted_count) == (1, 0)
