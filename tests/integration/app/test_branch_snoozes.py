"""Code that skips the failures of its branches does not skip one that has snoozed."""

import asyncio
from contextlib import suppress

import pytest

from tq import Fatal, Snooze, TaskFailed


class Pages:
    """An API whose second page is rate-limited once."""

    def __init__(self):
        self.asked = []

    def fetch(self, number):
        self.asked.append(number)
        if number == 1 and self.asked.count(1) == 1:
            raise Snooze(60)
        if number == 3:
            raise ValueError("a bad page")
        return number

    async def gather(self, ctx):
        steps = (ctx.astep(f"page {number}", self.fetch, number) for number in range(4))
        return await asyncio.gather(*steps, return_exceptions=True)

    async def good(self, ctx):
        return [each for each in await self.gather(ctx) if isinstance(each, int)]


async def returning(ctx, pages):
    return await pages.good(ctx)


async def storing(ctx, pages):
    return await ctx.astep("store", list, await pages.good(ctx))


async def sleeping(ctx, pages):
    good = await pages.good(ctx)
    await ctx.asleep("later", "1h")
    return good


async def inside_a_step(ctx, pages):
    return await ctx.astep("import", pages.good, ctx)


async def inside_a_branch(ctx, pages):
    return await ctx.astep("store", list, await asyncio.create_task(pages.good(ctx)))


async def below_a_task_group(ctx, pages):
    async def page(number):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(ctx.astep(f"page {number}", pages.fetch, number))
        return task.result()

    results = await asyncio.gather(*map(page, range(4)), return_exceptions=True)
    return [each for each in results if isinstance(each, int)]


async def good_of(branches):
    results = await asyncio.gather(*branches, return_exceptions=True)
    return [each for each in results if not isinstance(each, BaseException)]


async def nested(ctx, pages):
    async def site(numbers):
        rows = await good_of(ctx.astep(f"page {n}", pages.fetch, n) for n in numbers)
        return await ctx.astep(f"store {numbers}", list, rows)

    return [row for rows in await good_of([site([0, 1]), site([2, 3])]) for row in rows]


async def gathered_late(ctx, pages):
    branches = [asyncio.create_task(ctx.astep(f"page {n}", pages.fetch, n)) for n in range(4)]
    await ctx.astep("prepare", asyncio.sleep, 0.05)
    await ctx.astep("open", int)
    return await good_of(branches)


async def shielded(ctx, pages):
    return await good_of(asyncio.shield(ctx.astep(f"page {n}", pages.fetch, n)) for n in range(4))


async def in_threads(ctx, pages):
    return await good_of(asyncio.to_thread(ctx.step, f"page {n}", pages.fetch, n) for n in range(4))


async def awaited_with_wait(ctx, pages):
    branches = [asyncio.create_task(ctx.astep(f"page {n}", pages.fetch, n)) for n in range(4)]
    await asyncio.wait(branches)
    return [each.result() for each in branches if not each.exception()]


async def mistaken_for_a_result(ctx, pages):
    return [each + 0 for each in await pages.gather(ctx) if not isinstance(each, Exception)]


async def mistaken_inside_a_step(ctx, pages):
    try:
        return await ctx.astep("import", mistaken_for_a_result, ctx, pages)
    except TypeError:
        return await ctx.astep("fallback", list)


@pytest.mark.parametrize(
    "code",
    [
        *(returning, storing, sleeping, inside_a_step, inside_a_branch, below_a_task_group, nested),
        *(gathered_late, shielded, in_threads, awaited_with_wait, mistaken_for_a_result),
        mistaken_inside_a_step,
    ],
)
def test_a_gather_that_skips_bad_pages_does_not_skip_a_snoozed_one(tq_app, deploys, warnings, code):
    pages = Pages()
    deploys.options = {"max_retries": 0}

    async def order(ctx):
        return await code(ctx, pages)

    assert tq_app.finish(deploys.start(order)) == [0, 1, 2]
    assert [pages.asked.count(number) for number in range(3)] == [1, 2, 1]
    assert not warnings("outcome_caught")


def test_a_blocking_task_does_not_skip_a_snoozed_page_either(tq_app, deploys):
    pages = Pages()

    async def main(ctx):
        try:
            return await pages.good(ctx)
        finally:
            await tq_app.aclose()

    assert tq_app.finish(deploys.start(lambda ctx: asyncio.run(main(ctx)))) == [0, 1, 2]


def test_code_that_raises_and_catches_a_gathered_snooze_goes_on(tq_app, deploys):
    pages = Pages()

    async def order(ctx):
        try:
            raise (await pages.gather(ctx))[1]
        except Snooze:
            pass
        return await ctx.astep("fallback", str, "cached")

    assert tq_app.finish(deploys.start(order)) == "cached"
    assert pages.asked.count(1) == 1


def test_a_gathered_snooze_does_not_replace_a_cleanup_step(tq_app, deploys, effects):
    pages = Pages()

    async def order(ctx):
        try:
            await pages.gather(ctx)
            raise Fatal("called off")
        finally:
            await ctx.astep("unlock", effects, "unlock")

    with pytest.raises(TaskFailed, match="called off"):
        tq_app.finish(deploys.start(order))
    assert effects == ["unlock"] and pages.asked.count(1) == 1


@pytest.mark.parametrize("has_step", [False, True])
def test_branches_without_steps_do_not_lose_a_snooze(tq_app, deploys, has_step):
    pages = Pages()

    async def page(number):
        return pages.fetch(number)

    async def read():
        return await good_of(map(page, range(4)))

    async def order(ctx):
        return await (ctx.astep("pages", read) if has_step else read())

    assert tq_app.finish(deploys.start(order)) == [0, 1, 2]


def test_snoozes_that_branches_raise_for_errors_delay_the_task_once_by_the_longest(tq_app, deploys, effects):
    def fetch(number):
        effects(number)
        if effects.count(number) == 1:
            raise ConnectionError
        return number

    async def order(ctx):
        async def page(number):
            try:
                return await ctx.astep(f"page {number}", fetch, number)
            except ConnectionError:
                raise Snooze(60 * number) from None

        return await good_of(map(page, (1, 3, 2)))

    handle = deploys.start(order)
    tq_app.run_for(170)
    assert len(effects) == 3

    tq_app.run_for(20)
    assert handle.result(0) == [1, 3, 2]


async def gathering(branches):
    await asyncio.gather(*branches)


async def gathering_late(branches):
    branches = [*map(asyncio.ensure_future, branches)]
    await asyncio.sleep(0.1)
    await asyncio.gather(*branches)


async def grouping(branches):
    async with asyncio.TaskGroup() as group:
        for each in branches:
            group.create_task(each)


@pytest.mark.parametrize("run", [gathering, gathering_late, grouping])
def test_code_that_catches_the_snooze_of_several_branches_goes_on(tq_app, deploys, effects, run):
    async def page(number):
        effects(number)
        if effects.count(number) == 1:
            raise Snooze(60)

    async def order(ctx):
        with suppress(Snooze):
            await run(map(page, range(3)))
        return await ctx.astep("fallback", str, "cached")

    assert tq_app.finish(deploys.start(order)) == "cached"
    assert effects == [0, 1, 2]


def test_a_snooze_in_the_place_of_an_error_does_not_ship_a_refunded_order(tq_app, deploys, effects):
    pages = Pages()

    async def sell(ctx):
        await ctx.astep("charge", effects, "charge")
        try:
            await ctx.astep("ship", effects.failing, "ship")
        except Exception:
            await pages.gather(ctx)
            await ctx.astep("refund", effects, "refund")
            raise

    deploys.start(sell)
    tq_app.run_for("1h")

    assert effects == ["charge", "ship", "refund"]


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_snooze_in_the_place_of_an_error_does_not_go_on_without_a_released_lock(
    tq_app, deploys, effects, is_in_step
):
    pages = Pages()

    async def locked(ctx):
        await ctx.astep("lock", effects, "lock")
        try:
            return await mistaken_for_a_result(ctx, pages)
        finally:
            await ctx.astep("unlock", effects, "unlock")

    async def order(ctx):
        return await (ctx.astep("import", locked, ctx) if is_in_step else locked(ctx))

    deploys.start(order)
    tq_app.run_for("1h")

    assert "step 'import/unlock' ran" in deploys.cause if is_in_step else "step 'unlock' ran" in deploys.cause
    assert pages.asked.count(1) == 1


def test_the_snooze_of_a_branch_that_the_task_never_looks_at_is_reported(tq_app, deploys, warnings):
    pages = Pages()

    async def order(ctx):
        rivals = [asyncio.create_task(ctx.astep(f"page {n}", pages.fetch, n)) for n in (1, 2)]
        await asyncio.wait(rivals)
        return rivals[1].result()

    assert tq_app.finish(deploys.start(order)) == 2
    assert "raised Snooze in a branch" in warnings("outcome_caught")[0]
