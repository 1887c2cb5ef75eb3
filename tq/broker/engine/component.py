"""The life cycle that the engine's components share."""

from collections.abc import Callable, Sequence
from typing import Any

from tq.broker.backend import HandlerTable, Peer
from tq.broker.machine.effects import ApplyResult


class Component:
    """A part of the engine. It overrides the hooks that it needs, which all run on the event loop."""

    def handlers(self) -> HandlerTable:
        return {}

    def on_effects(self, outcome: ApplyResult) -> None:
        """React to an applied entry that has effects. It runs before the other hooks for that entry."""

    def on_tasks_ended(self, outcome: ApplyResult) -> None:
        """React to an applied entry in which tasks finished. It runs before `on_applied`."""

    def on_applied(self, outcome: ApplyResult) -> None:
        """React to an applied entry, after its replies are sent. Runs on every node."""

    def on_elected(self) -> None:
        """This node has become the leader."""

    def on_step_down(self) -> None:
        """This node is no longer the leader."""

    def sweep(self) -> None:
        """The leader's periodic job, run four times a second."""

    def disconnected(self, peer: Peer) -> None:
        """Forget a peer whose connection has closed."""

    def stop(self) -> None:
        """Cancel timers and end waits. The log still accepts commands."""

    async def close(self) -> None:
        """Wait for background work, after every component has stopped."""


class Components:
    """The hooks that the engine's components override, listed in order. Any other hook costs nothing."""

    def __init__(self, components: Sequence[Component]) -> None:
        def overriding(name: str) -> list[Callable[..., Any]]:
            default = getattr(Component, name)
            return [getattr(each, name) for each in components if getattr(type(each), name) is not default]

        self._on_effects = overriding("on_effects")
        self._on_tasks_ended = overriding("on_tasks_ended")
        self._on_applied = overriding("on_applied")
        self.on_elected = overriding("on_elected")
        self.on_step_down = overriding("on_step_down")
        self.sweep = overriding("sweep")
        self.disconnected = overriding("disconnected")
        self.stop = overriding("stop")
        self.close = overriding("close")
        self.handlers: HandlerTable = {
            request: handler for each in components for request, handler in each.handlers().items()
        }

    def on_applied(self, outcome: ApplyResult) -> None:
        if outcome.effects:
            for hook in self._on_effects:
                hook(outcome)
        if outcome.ended:
            for hook in self._on_tasks_ended:
                hook(outcome)
        for hook in self._on_applied:
            hook(outcome)
