"""The task of a conversation, written with tq's public calls, in each of its releases."""

import asyncio

from tests.model.conversations.programs import BUGGY, CONTRARY, EXTENDED, IDLE_MS, LANES, SELECTING, SPAWNING
from tests.model.interpreter import WAIT_SECONDS, Blocking, complete
from tq import Retry, current
from tq.app.running import RUNNING

SIGNALS = {"say": list[str]}
LANE_COUNT = 2


def register(app):
    """Return the async and the blocking task. Each returns the tokens of the messages that it has handled."""
    options = {"unique": "{user}", "max_retries": 2, "retry": Retry("fixed", base=0.002)}

    @app.task(name="session", **options)
    async def session(user, handled=()):
        return await Session(current(), RUNNING.get(), user, handled).run()

    @app.task(name="blocking session", **options)
    def blocking_session(user, handled=()):
        return complete(Session(Blocking(current()), RUNNING.get(), user, handled).run())

    return session, blocking_session


class Session:
    """attempt: the task's context, which also knows the conversation and the release."""

    def __init__(self, ctx, attempt, user, handled):
        self._ctx, self._attempt, self._user = ctx, attempt, user
        self._conversation = attempt.conversation
        self._handled = list(handled)
        self._branches = []

    async def run(self):
        await self._ctx.astep("start", int)
        if self._attempt.release == EXTENDED:
            await self._ctx.astep("extra", int)
        if self._conversation.style == LANES:
            is_idle = any(await asyncio.gather(*(self._serve(f"next {lane}") for lane in range(LANE_COUNT))))
        else:
            is_idle = await self._serve("next")
        for branch in self._branches:
            await branch
        if not is_idle:
            await self._ctx.acontinue_as_new(self._user, self._handled)
        await self._ctx.astep("goodbye", self._attempt.work, "goodbye")
        return self._handled

    async def _serve(self, wait):
        """Handle the messages of one round. Return whether the wait has timed out."""
        count = 0
        while count < (self._conversation.round_messages or count + 1):
            if (received := await self._receive(wait)) is None:
                return True
            count += 1
            (token, script), message = received
            self._handled.append(token)
            handling = self._handle(token, script, message, len(self._handled))
            if self._conversation.style == SPAWNING:
                self._branches.append(asyncio.ensure_future(handling))
            else:
                await handling
        return False

    async def _receive(self, wait):
        if self._attempt.release != SELECTING:
            message = await self._ctx.areceive(wait, SIGNALS, IDLE_MS / 1000, close=self._conversation.closes)
            return message and (message.value, message)
        try:
            _, value = await self._ctx.aselect(wait, list(SIGNALS), IDLE_MS / 1000)
        except TimeoutError:
            return None
        return value, None

    async def _handle(self, token, script, message, place):
        for action in script.split():
            if action in ("work", "flaky"):
                await self._ctx.astep(f"work {token}", self._work, token, action == "flaky")
            elif action == "sleep":
                await self._ctx.asleep(f"sleep {token}", WAIT_SECONDS)
            elif message is not None:
                is_reply = action == "reply" and self._attempt.release != CONTRARY
                call, value = ("reply", [token, place]) if is_reply else ("reject", token)
                if self._conversation.is_blocking:
                    getattr(message, call)(value)
                else:
                    await getattr(message, f"a{call}")(value)

    async def _work(self, token, is_flaky):
        if self._attempt.release == BUGGY:
            raise NameError("the planted bug")
        await self._attempt.work(token, is_flaky)
