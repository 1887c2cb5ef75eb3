"""Downloads objects in order, with several requests in flight. A restore would otherwise wait for each."""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor

REQUESTS_MAX = 32
BYTES_MAX = 64 * 1024**2
"""The total size of the objects that are requested and not yet consumed. A larger object is read alone."""


def read_ahead(read: Callable[[str], bytes], objects: Iterable[tuple[str, int]]) -> Generator[bytes]:
    """Yield the content of each (name, size). An error of `read` is raised only in its object's turn.

    Closing the generator waits for the requests in flight.
    """
    ahead: deque[tuple[Future[bytes], int]] = deque()
    with ThreadPoolExecutor(REQUESTS_MAX, "tq-restore") as pool:
        for name, size in objects:
            while ahead and (len(ahead) == REQUESTS_MAX or sum(each for _, each in ahead) + size > BYTES_MAX):
                yield ahead.popleft()[0].result()
            ahead.append((pool.submit(read, name), size))
        while ahead:
            yield ahead.popleft()[0].result()
