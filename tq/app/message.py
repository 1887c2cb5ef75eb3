"""What `ctx.receive` returns."""

from typing import Any, Protocol


class Answerer(Protocol):
    """Saves the answers to one message."""

    def answer(self, value: object, *, is_rejection: bool) -> None: ...

    async def aanswer(self, value: object, *, is_rejection: bool) -> None: ...


class Message:
    """Holds a signal that `ctx.receive` has taken, and lets the task answer the caller who asked.

    The first answer is final, and a second one is ignored with a warning. If the signal was sent with
    `signal` instead of `ask`, nobody waits, so answering does nothing.
    """

    __slots__ = ("_answerer", "_id", "_name", "_value")

    def __init__(self, message_id: str, name: str, value: object, answerer: Answerer) -> None:
        self._id = message_id
        self._name = name
        self._value = value
        self._answerer = answerer

    @property
    def id(self) -> str:
        """A UUID string that is the same in every replay, so you can use it as an idempotency key."""
        return self._id

    @property
    def name(self) -> str:
        """The signal's name."""
        return self._name

    @property
    def value(self) -> Any:
        """The signal's value, converted to the type that `ctx.receive` gave for its name."""
        return self._value

    def reply(self, value: object = None) -> None:
        """Make the caller's `ask` return this value, of at most 10 MiB unless the App offloads.

        The answer is saved as a step. Raises BadRequest inside a step, or if the value is not serializable.
        """
        self._answerer.answer(value, is_rejection=False)

    async def areply(self, value: object = None) -> None:
        """`reply` for async code."""
        await self._answerer.aanswer(value, is_rejection=False)

    def reject(self, reason: str) -> None:
        """Make the caller's `ask` raise `Rejected` with this reason, which is cut to 1,000 characters.

        The task goes on. The answer is saved as a step, so this raises BadRequest inside a step.
        """
        self._answerer.answer(reason, is_rejection=True)

    async def areject(self, reason: str) -> None:
        """`reject` for async code."""
        await self._answerer.aanswer(reason, is_rejection=True)

    def __repr__(self) -> str:
        return f"Message({self._name!r}, id={self._id})"
