"""The error for a value that is too large."""

from tq.errors import PayloadTooLarge
from tq.model.limits import OFFLOADED_BYTES_MAX


def too_large(problem: str, size: int, bytes_max: int, *, can_offload: bool = True) -> PayloadTooLarge:
    """Return the error for a value that is too large, with its remedy.

    problem: such as "the result takes 12 bytes". can_offload: an App with a store offloads such values.
    """
    if can_offload and size <= OFFLOADED_BYTES_MAX:
        remedy = "give the App an object store, as in App(offload=tq.Offload(...))"
    else:
        remedy = "store the data elsewhere and pass a reference"
    return PayloadTooLarge(f"{problem}, and the limit is {bytes_max:,}; {remedy}")
