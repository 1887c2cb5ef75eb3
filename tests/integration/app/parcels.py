"""A class that the tasks of the workflow tests do not name."""

from dataclasses import dataclass


@dataclass
class Parcel:
    size: tuple[int, int]


def pack(width: int) -> Parcel:
    return Parcel((width, 2))
