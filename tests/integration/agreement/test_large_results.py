"""Results, steps and signals at the size limits, in both worlds."""

import pytest

from tq import current, group

MB = 1_000_000


def page(number, size=MB):
    return bytes([number]) * size


def outline(pages):
    return [(each[0], len(each)) for each in pages]


async def aoutline(pages):
    return outline(pages)


def calls(flow):
    return lambda: outline(current().call("pages", flow))


def acalls(flow):
    async def run():
        return outline(await current().acall("pages", flow))

    return run


@pytest.mark.parametrize("reader", ["handle", "def", "async def", "call", "acall"])
def test_a_group_above_the_size_of_a_message_reaches_its_reader(world, reader):
    task = world.app.task
    make = task(page, name="page")
    pages = group(make.s(number) for number in range(12))
    flow = {
        "handle": lambda: pages,
        "def": lambda: pages | task(outline, name="outline").s(),
        "async def": lambda: pages | task(aoutline, name="outline").s(),
        "call": lambda: task(calls(pages), name="caller").s(),
        "acall": lambda: task(acalls(pages), name="caller").s(),
    }[reader]()

    result = world.finish(flow.send())

    found = outline(result) if reader == "handle" else result
    assert list(map(tuple, found)) == [(number, MB) for number in range(12)]


def test_every_value_may_be_as_large_as_a_calls_arguments(world):
    size = 10 * 1024 * 1024 - 100

    @world.app.task(name="relay")
    def relay(data, is_last=False):
        ctx = current()
        if is_last:
            return data
        message = ctx.receive("next", ["more"])
        message.reply(ctx.step("copy", bytes, message.value))
        return ctx.continue_as_new(data, True)

    @world.app.task(name="join")
    def join(first, second):
        return [first[0], len(first), second[0], len(second)]

    first = relay.options(task_id="018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10")
    handle = (first.s(page(1, size)) | join.s(page(2, size))).send()
    world.until(lambda: first.handle().info().view.activity == "waiting")

    assert first.handle().ask("more", page(3, size)) == page(3, size)
    assert world.finish(handle) == [1, size, 2, size]
