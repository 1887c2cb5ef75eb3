"""Short digests of whole calls: of chains and groups, transactions, and old steps.

They are keyed if the App encrypts values. `inputs.digests` has those of single parameters.

Only plain data counts: scalars, and the lists, tuples and dicts that hold them. Any other object is equal
to every other, since its content may differ from run to run or from one version of its class to the next.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any

import msgpack

from tq.app.tasks.workflows import Workflow, calls_of
from tq.app.values.encryption import Encryption, digest
from tq.model.payloads import SCALARS, TAGS

DIGEST_BYTES, KEY_CHECK_BYTES = 6, 2
VALUES_MAX = 100
"""The most values of one call that go into its digest. A longer list or dict is only sampled."""
SAMPLES_MAX = SAMPLE_ITEMS = 10
"""How many long values of a call are sampled for its digest, and how many items at each end of a list."""
TEXT_CHARS_MAX = 1_000
"""How many characters of a long string go into a digest, in addition to its length."""
CALLS_MAX = 100
"""How many tasks at each end of a large workflow go into its digest, in addition to their number."""
PAYLOAD_BYTES_MAX = 64 * 1024
"""The largest serialized call whose arguments a replay compares with the saved ones."""

_SHORT = frozenset({type(None), bool, int, float})
_SIZED = frozenset({list, tuple, dict, range})


def of_arguments(args: Sequence[object], kwargs: Mapping[str, object], keys: Encryption | None) -> bytes:
    """Return the digest of a call's arguments, or empty bytes if it has none."""
    if not (args or kwargs):
        return b""
    long: list[Any] = []
    digest = of_parts(_plain([*args, dict(kwargs)] if kwargs else list(args), long), keys)
    return digest + _of_samples(long, keys) if long else digest


def of_bindings(
    arguments: Mapping[str, object],
    args: Sequence[object],
    kwargs: Mapping[str, object],
    keys: Encryption | None,
) -> Iterator[bytes]:
    """Yield the digest of a call, and then those of the other ways to pass its named `arguments`."""
    yield of_arguments(args, kwargs, keys)
    pairs = list(arguments.items())
    for count in range(min(len(pairs), SAMPLES_MAX) + 1):
        yield of_arguments([value for _, value in pairs[:count]], dict(pairs[count:]), keys)


def of_workflow(workflow: Workflow[Any], keys: Encryption | None, *, alias: int = -1) -> bytes:
    """Return the digest of the calls in a workflow.

    alias: which earlier name stands for each task that has so many; by default its present name.
    """
    calls = list(calls_of(workflow))
    parts: list[object] = [len(calls)]
    long: list[Any] = []
    for definition, payload in (
        calls if len(calls) <= 2 * CALLS_MAX else calls[:CALLS_MAX] + calls[-CALLS_MAX:]
    ):
        if len(calls) > 1:  # the name of a single task is its fingerprint's function
            parts.append(
                definition.aliases[alias] if 0 <= alias < len(definition.aliases) else definition.name
            )
        if len(payload) <= PAYLOAD_BYTES_MAX:
            parts += _plain([payload] if definition.is_raw else _without_classes(payload), long)
    return of_parts(parts, keys) + _of_samples(long, keys)


def of_compensation(workflow: Workflow[Any], keys: Encryption | None) -> bytes:
    """Return a digest of every byte of a compensation's arguments.

    It can be that strict because a difference only tells compensations apart.
    """
    return of_parts([blake2b(payload).digest() for _, payload in calls_of(workflow)], keys)


def differ(saved: bytes, present: bytes) -> bool:
    """Whether both digests exist, were made with the same key or none, and are not equal."""
    if len(saved) != len(present):
        saved, present = without_samples(saved), without_samples(present)
    size = len(without_samples(saved))
    is_comparable = len(saved) == len(present) and saved[DIGEST_BYTES:size] == present[DIGEST_BYTES:size]
    return is_comparable and saved != present


def without_samples(digest: bytes) -> bytes:
    """Return a digest without its optional end, which covers samples of long values."""
    return digest[:-DIGEST_BYTES] if len(digest) > DIGEST_BYTES + KEY_CHECK_BYTES else digest


def of_parts(parts: Iterable[object], keys: Encryption | None) -> bytes:
    text = ascii(parts)
    if keys is None:
        return blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()
    return (
        bytes.fromhex(digest(text, keys))[:DIGEST_BYTES] + bytes.fromhex(digest("", keys))[:KEY_CHECK_BYTES]
    )


def _of_samples(long: list[Any], keys: Encryption | None) -> bytes:
    """Return the optional end of a digest, which covers the values that were too long for the rest."""
    parts: list[object] = []
    for value in long[:SAMPLES_MAX]:
        if type(value) is range:
            parts.append(value)
        else:
            ends = [] if type(value) is dict else [*value[:SAMPLE_ITEMS], *value[-SAMPLE_ITEMS:]]
            parts += len(value), _plain(ends, [])
    return of_parts(parts, keys)[:DIGEST_BYTES] if parts else b""


def _plain(values: list[Any], long: list[Any]) -> list[object]:
    """Flatten values, breadth first, into the scalars that go into a digest.

    `values` is used as the queue. Collections that are too long are added to `long` instead.
    """
    parts: list[object] = []
    for value in values:
        cls = type(value)
        if cls in _SHORT and (cls is not int or value.bit_length() <= TEXT_CHARS_MAX):
            parts.append(value)
        elif cls is str or cls is bytes:
            parts.append(value if len(value) <= TEXT_CHARS_MAX else (value[:TEXT_CHARS_MAX], len(value)))
        elif (cls is list or cls is tuple) and len(values) + len(value) <= VALUES_MAX:
            parts.append([len(value)])
            values += value
        elif (
            cls is dict and len(values) + len(value) <= VALUES_MAX and all(type(key) is str for key in value)
        ):
            parts.append(names := sorted(value))
            values += [value[name] for name in names]
        else:
            parts.append(SCALARS[cls].format(value) if cls in SCALARS and cls is not int else ...)
            if cls in _SIZED:
                long.append(value)
    return parts


def _without_classes(payload: bytes) -> list[Any]:
    """Decode `[args, kwargs]`, with a placeholder for each record, enum and set."""

    def replace_tagged(items: list[Any]) -> object:
        is_tagged = len(items) == 2 and type(items[0]) is msgpack.ExtType and items[0].code in TAGS
        return ... if is_tagged else [each.data if type(each) is msgpack.ExtType else each for each in items]

    try:
        return [msgpack.unpackb(payload, strict_map_key=False, list_hook=replace_tagged)]
    except ValueError, TypeError:  # a tuple is a key
        return []
