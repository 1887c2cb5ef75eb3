"""A tool call keeps its outcome, however a deploy or the time of day changes its checks."""

from itertools import product

import pytest
from pydantic_ai import Agent, FunctionToolset, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks
from pydantic_ai.messages import ToolReturnPart

import tq
from tests.system.integrations.agents.support import call, scripted
from tq.integrations.pydantic_ai import TqDurability, resolve

CHECKS = list(product(["valid", "invalid"], ["no approval", "tool asks", "toolset asks"]))


class Shop:
    """The agent pays beside a lookup, and then asks whether it may mail. The result is what `pay` gave."""

    def __init__(self, *checks, error=None, pay_id="pay-id"):
        self.app, self.questions, self.payments, self.error = tq.App(), [], [], error
        self.turns = [call("pay", pay_id, amount=5), call("lookup")], [call("mail")]
        self.deploy(*checks)

        @self.app.task(max_retries=0)
        async def order():
            messages = (await self.agent.run("hi")).all_messages()
            (paid,) = (part for part in messages[2].parts if part.tool_name == "pay")
            return (
                paid.content if isinstance(paid, ToolReturnPart) and paid.outcome == "success" else "refused"
            )

        self.handle = order.send()

    def deploy(self, validity, approval):
        amount_type = int if validity == "valid" else str

        async def pay(amount: amount_type) -> str:
            self.payments.append(amount)
            if self.error:
                raise self.error
            return "paid"

        async def lookup() -> None: ...

        async def mail() -> None: ...

        async def ask(ctx, requests, token):
            self.questions.append((token, *requests.approvals))

        paying = FunctionToolset([Tool(pay, requires_approval=approval == "tool asks")], id="paying")
        self.agent = Agent(
            scripted(*self.turns),
            name="shop",
            tools=[lookup, Tool(mail, requires_approval=True)],
            toolsets=[paying.approval_required() if approval == "toolset asks" else paying],
            capabilities=[
                Hooks(tool_execute_error=lambda ctx, *, error, **_: str(error)),
                HandleDeferredToolCalls(handler=ask),
                TqDurability(),
            ],
        )

    def answer(self, is_approved):
        token, asked = self.questions[-1]
        resolve(self.app, token, {"approvals": {asked.tool_call_id: is_approved}})

    @property
    def asked(self):
        return [asked.tool_name for _, asked in self.questions]


def asks(validity, approval):
    return validity == "valid" and approval != "no approval"


HISTORIES = [(checks, answer) for checks in CHECKS for answer in ([True, False] if asks(*checks) else [None])]


@pytest.mark.parametrize("after", CHECKS, ids=" ".join)
@pytest.mark.parametrize(("before", "is_approved"), HISTORIES, ids=str)
def test_an_earlier_call_keeps_its_outcome(tq_app, before, is_approved, after):
    shop = Shop(*before)
    tq_app.drain()
    if asks(*before):
        shop.answer(is_approved)
        tq_app.drain()
    is_paid = before[0] == "valid" and is_approved is not False

    shop.deploy(*after)
    shop.answer(True)

    assert tq_app.finish(shop.handle) == ("paid" if is_paid else "refused")
    assert shop.payments == [5] * is_paid
    assert shop.asked == ["pay"] * asks(*before) + ["mail"]


@pytest.mark.parametrize("after", CHECKS, ids=" ".join)
@pytest.mark.parametrize("is_approved", [True, False])
@pytest.mark.parametrize("approval", ["tool asks", "toolset asks"])
def test_an_open_question_still_decides_and_invalid_arguments_never_run(tq_app, approval, is_approved, after):
    shop = Shop("valid", approval)
    tq_app.drain()
    is_paid = is_approved and after[0] == "valid"

    shop.deploy(*after)
    shop.answer(is_approved)
    tq_app.drain()
    shop.answer(True)

    assert tq_app.finish(shop.handle) == ("paid" if is_paid else "refused")
    assert (shop.payments, shop.asked) == ([5] * is_paid, ["pay", "mail"])


@pytest.mark.parametrize("after", CHECKS, ids=" ".join)
def test_an_error_that_a_hook_handled_is_an_outcome_too(tq_app, after):
    shop = Shop("valid", "no approval", error=ValueError("declined"))
    tq_app.drain()

    shop.deploy(*after)
    shop.answer(True)

    assert (tq_app.finish(shop.handle), shop.payments) == ("declined", [5])


@pytest.mark.parametrize("approvals", [("no approval", "tool asks"), ("tool asks", "no approval")], ids=str)
def test_calls_of_different_turns_may_share_an_id(tq_app, approvals):
    shop = Shop("valid", approvals[0], pay_id="mail-id")
    tq_app.drain()
    if shop.asked == ["pay"]:
        shop.answer(True)
        tq_app.drain()

    shop.deploy("valid", approvals[1])
    shop.answer(True)

    assert (tq_app.finish(shop.handle), shop.payments) == ("paid", [5])
