"""Shorthand for subscribing to the event bus."""

from tq.model.ids import to_text


def name(number: int) -> str:
    return to_text(number.to_bytes(16))


class CallCounter:
    def __init__(self) -> None:
        self.rings = 0

    def __call__(self) -> None:
        self.rings += 1
