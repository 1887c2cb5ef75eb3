"""Asks the dry run behind `tq-worker --check-replay` about a history, in a world without effects."""

from contextvars import Context, ContextVar
from importlib import import_module

from tests.model.loop import VirtualLoop

LIMIT_MS = 600_000
DRY_WORLD = ContextVar("dry_world", default=None)


class DryWorld:
    """Ignores what the interpreter reports, apart from a step that is called."""

    has_bug = False

    def __init__(self, program, version):
        self.program, self.program_id, self.version = program, 0, version
        self.has_called_step = False

    def on_step(self):
        self.has_called_step = True

    async def pause(self, path):
        """Only a step pauses."""

    def __getattr__(self, name):
        return lambda *_, **__: None


def predict(app, definition, world, history):
    """Return "" or the mismatch. history: the delivery, the steps and the depth."""
    checks = import_module("tq.worker.replay_check.dry_run")
    context, arguments = Context(), (app, definition, checks.History(*history))
    context.run(DRY_WORLD.set, world)
    if definition.is_coroutine:
        loop = VirtualLoop()
        check = loop.create_task(checks.check_history(*arguments), context=context)
        loop.run_until(check.done, LIMIT_MS)
        mismatch = check.result()
        loop.unwind(2 * LIMIT_MS)
    else:
        mismatch = context.run(checks.check_history_sync, *arguments)
    assert not world.has_called_step, "the dry run has called a step"
    return mismatch
