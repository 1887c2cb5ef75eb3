"""Judges the steps of release 0.4.0, which have no fingerprints, by their positions and times."""

from tq.messages.workflows import Step


def is_unmarked_branch_step(step: Step) -> bool:
    """Whether a step of an earlier release ran in a branch.

    Only the outcomes of branches have positions. Any such step may have been in a handler.
    """
    return not step.signature and step.position > 0


def retried_until_ms(step: Step) -> int:
    """Return the time until which an old step was retried.

    A step was retried if a row after it was saved earlier than it was.
    """
    return step.ended_ms - 1
