"""What the tq under test offers. The model also runs on releases 0.3.0 to 0.5.0."""

from importlib.util import find_spec
from inspect import signature

from tq import App
from tq.app.context import TaskContext

HAS_STRICT = "replay" in signature(App.__init__).parameters
HAS_PARK = "on_exhausted" in signature(App.__init__).parameters
HAS_PATCHED = hasattr(TaskContext, "patched")
HAS_CONTINUE_AS_NEW = hasattr(TaskContext, "continue_as_new")
HAS_DRY_RUN = bool(find_spec("tq.worker.replay_check") and find_spec("tq.worker.replay_check.dry_run"))
HAS_KEEP_WARM = bool(find_spec("tq.worker.slots") and find_spec("tq.worker.slots.warm_runs"))
OPERATIONS_MODULE = (
    "tq.app.steps.run.operations" if find_spec("tq.app.steps.run") else "tq.app.steps.operations"
)
