"""The rule of the integration, on generated conversations that are interrupted and deployed over."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest
from pydantic_ai import Agent, FunctionToolset, RunContext, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks
from pydantic_ai.messages import ModelResponse, TextPart, ToolReturnPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import DynamicToolset

import tq
from tests.support.logged import logged
from tests.system.integrations.agents.support import call, dawdle, expire_soon, mismatches, scripted
from tq.integrations.pydantic_ai import TqDurability, resolve

SEEDS = range(3)
TOOLS = ("look", "pay", "mail")
RUNS_MAX = 20


@dataclass
class Receipt:
    """told: what the model was told of each call."""

    told: dict[str, str]


class Conversation:
    """At the point `stop`, the run ends before its work. That and each question are followed by a deploy."""

    def __init__(self, tq_app, seed, stop):
        self.tq_app, self.stop, self.points = tq_app, stop, count()
        self.effects, self.requests, self.asked, self.open = Counter(), [], Counter(), []
        self.denied = set()
        random, ids = Random(seed), count()
        self.turns = [
            [call(random.choice(TOOLS), f"call-{next(ids)}") for _ in range(random.randint(1, 3))]
            for _ in range(random.randint(1, 2))
        ]
        self.has_output_function = random.random() < 0.5
        self.turns += [[call("final_result")]] * self.has_output_function
        self.replay = random.choice(["strict", "strict", "lenient"])
        self.random = Random(f"{seed} {stop}")

    def pass_point(self):
        if next(self.points) == self.stop:
            raise tq.Snooze(1)

    def make_tool(self, name):
        async def work(ctx: RunContext) -> str:
            self.pass_point()
            self.effects[ctx.tool_call_id] += 1
            self.effects[name] += 1
            return f"did {ctx.tool_call_id}"

        async def until_used(ctx, definition):
            return None if self.effects[name] else definition

        prepare = self.random.choice([None, until_used])
        return Tool(work, name=name, prepare=prepare, requires_approval=self.random.random() < 0.4)

    def deploy(self):
        random = self.random
        places = {"agent": [], "static": [], "dynamic": [], "nowhere": []}
        for name in TOOLS:
            places[random.choice(list(places))].append(self.make_tool(name))
        toolsets = [FunctionToolset(places["static"], id=random.choice("ab"))]
        if places["dynamic"]:
            toolsets.append(
                DynamicToolset(
                    lambda _: FunctionToolset(places["dynamic"]),
                    id="+".join(each.name for each in places["dynamic"]),
                )
            )

        async def ask(ctx, requests, token):
            self.pass_point()
            self.open.append((token, [each.tool_call_id for each in requests.approvals]))
            self.asked.update(self.open[-1][1])

        async def finish(ctx: RunContext) -> Receipt:
            self.pass_point()
            self.effects["output"] += 1
            return Receipt(told(ctx.messages))

        model = scripted(*self.turns, requests=self.requests, before=self.pass_point)
        models = {"a": model, "b/2": model}
        agent = Agent(
            model,
            name="shop",
            retries=RUNS_MAX,
            output_type=finish if self.has_output_function else str,
            tools=places["agent"],
            toolsets=toolsets,
            capabilities=[
                HandleDeferredToolCalls(handler=ask),
                TqDurability(stream=random.random() < 0.5, models=models),
            ],
        )
        model_name = random.choice([None, *models])
        self.app = tq.App(self.tq_app.address, replay=self.replay)

        @self.app.task(name="order")
        async def order():
            result = await agent.run("hi", model=model_name)
            await tq.current().asleep("pause", 1)
            return result.output.told if self.has_output_function else told(result.all_messages())

        self.tq_app.serve(self.app)
        return order

    def run(self):
        handle = self.deploy().send()
        for _ in range(RUNS_MAX):
            self.tq_app.drain()
            info = handle.info()
            assert not info.state_reason.startswith("parked:"), info.state_reason
            if info.has_ended:
                return handle.result()
            self.deploy()
            before = self.effects.copy(), len(self.requests)
            assert not mismatches(self.app) and (self.effects, len(self.requests)) == before
            while self.open:
                token, ids = self.open.pop()
                self.denied.update(each for each in ids if self.random.random() < 0.3)
                resolve(self.app, token, {"approvals": {each: each not in self.denied for each in ids}})
            self.tq_app.advance(1)
        raise AssertionError(f"the task has not ended: {info.state_reason}")


def told(messages):
    parts = (part for each in messages for part in each.parts if isinstance(part, ToolReturnPart))
    return {part.tool_call_id: str(part.content) for part in parts if part.tool_name in TOOLS}


@pytest.mark.parametrize("seed", SEEDS)
def test_finished_work_is_found_again_and_never_repeated(tq_app, seed):
    for stop in count():
        conversation = Conversation(tq_app, seed, stop)
        with logged("warning") as log:
            results = conversation.run()

        ids = [each.tool_call_id for turn in conversation.turns for each in turn if each.tool_name in TOOLS]
        turns = len(conversation.turns) + (not conversation.has_output_function)
        assert conversation.requests == list(range(turns)), f"a request was repeated (stop {stop})"
        assert conversation.effects["output"] == conversation.has_output_function, "the output function"
        for each in ids:
            assert conversation.effects[each] == (results[each] == f"did {each}"), (stop, results[each])
            assert conversation.asked[each] <= 1 and not (
                each in conversation.denied and conversation.effects[each]
            )
        assert not log.lines("replay_mismatch") + log.lines("step_not_reached")
        if next(conversation.points) <= stop:
            break


class Errands:
    """A task that runs one agent several times. Its parallel tools are quick, slow, failing or stuck.

    A slow tool has its effect first, and then outlasts the failures beside it. A stuck one makes the run time
    out, and the task then takes a fallback. Each run is followed by a replay.
    """

    def __init__(self, seed):
        random = Random(f"errands {seed}")
        self.kinds, self.effects, self.failed, self.requests = {}, Counter(), set(), Counter()
        self.has_ids, self.replay = random.random() < 0.5, random.choice(["strict", "lenient"])
        self.errors = [ConnectionError, tq.RetryLater]
        self.runs = [self.make_run(random) for _ in range(random.randint(2, 3))]
        self.deadline = None

    def make_run(self, random):
        turns = [
            [random.choice(["quick", "slow", "failing"]) for _ in range(random.randint(2, 3))]
            for _ in range(random.randint(1, 2))
        ]
        if random.random() < 0.3:
            turns.append(random.sample(["quick", "stuck"], 2))
        return [[self.make_call(kind) for kind in turn] for turn in turns]

    def make_call(self, kind):
        self.kinds[call_id := f"call-{len(self.kinds)}"] = kind
        return call("work", call_id)

    async def work(self, ctx: RunContext) -> str:
        own, kind = ctx.tool_call_id, self.kinds[ctx.tool_call_id]
        if kind == "failing" and own not in self.failed:
            self.failed.add(own)
            raise self.errors[len(self.failed) % 2]("once")
        if kind == "stuck":
            self.effects[own] += 1
            expire_soon(self.deadline)
            await asyncio.Event().wait()
        self.effects[own] += 1
        if kind == "slow":
            await dawdle()
        return f"did {own}"

    async def expire_in_replay(self, ctx, *, call, args, **_):
        if self.kinds[call.tool_call_id] == "stuck" and self.effects[call.tool_call_id]:
            expire_soon(self.deadline)
        return args

    async def respond(self, messages, info):
        number = int(messages[0].parts[-1].content)
        turn = sum(isinstance(each, ModelResponse) for each in messages)
        self.requests[number, turn] += 1
        turns = self.runs[number]
        return ModelResponse(parts=turns[turn] if turn < len(turns) else [TextPart(f"answer {number}")])

    def times_out(self, number):
        return any(self.kinds[each.tool_call_id] == "stuck" for each in self.runs[number][-1])

    def task(self):
        agent = Agent(
            FunctionModel(self.respond),
            name="clerk",
            tools=[self.work],
            capabilities=[Hooks(before_tool_execute=self.expire_in_replay), TqDurability()],
        )

        async def run(number):
            try:
                async with asyncio.timeout(None) as self.deadline:
                    return (
                        await agent.run(str(number), run_id=f"run-{number}" if self.has_ids else None)
                    ).output
            except TimeoutError:
                return await tq.current().astep("fallback", fall_back, number)

        def fall_back(number):
            self.effects[f"fallback {number}"] += 1
            return "fallback"

        @tq.App(replay=self.replay).task(max_retries=RUNS_MAX)
        async def errands():
            answers = []
            for number in range(len(self.runs)):
                answers.append(await run(number))
                await tq.current().asleep("pause", 1)
            return answers

        return errands


@pytest.mark.parametrize("seed", SEEDS)
def test_no_tool_is_repeated_because_of_a_failure_or_timeout_beside_it(tq_app, seed):
    errands = Errands(seed)
    with logged("warning") as log:
        answers = tq_app.finish(errands.task().send())

    numbers = range(len(errands.runs))
    assert answers == ["fallback" if errands.times_out(each) else f"answer {each}" for each in numbers]
    fallbacks = [f"fallback {each}" for each in numbers if errands.times_out(each)]
    assert errands.effects == Counter([*errands.kinds, *fallbacks])
    assert set(errands.requests.values()) == {1}
    assert (
        not log.lines("replay_mismatch") + log.lines("step_not_reached") + log.lines("agent_prompt_changed")
    )
