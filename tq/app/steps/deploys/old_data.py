"""Interprets the steps that release 0.4.0 saved without fingerprints, by their positions and times."""

from tq.messages.workflows import Step


def is_unmarked_branch_step(step: Step) -> bool:
    """Whether a step of an earlier release ran in a branch.

    Only the outcomes of branches have positions. Any such step may have been in a handler.
    """
    return not step.signature and step.position > 0


def retried_until_ms(step: Step) -> int:
    """Return the time before which later steps belong to failed tries of a step that has no fingerprint."""
    return step.ended_ms - 1
