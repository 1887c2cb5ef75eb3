"""Changes a generated program as a deploy would.

Both versions are one tree, with a `change` statement that holds the old and the new block. So every other
statement has the same path in both, and shrinking the tree shrinks both. The option of the `change` is the
mutation, followed by `patched` or `renamed` if the new code declares it.
"""

from tests.model.combinations import ENDINGS, failing, has_ending
from tests.model.programs import Statement, statements

PATCHED, RENAMED = "patched", "renamed"
MUTATIONS = {
    "add": ("", PATCHED),
    "remove": ("", PATCHED),
    "reorder": ("", PATCHED),
    "insert": ("", PATCHED),  # a step before others of the same name
    "argument": ("", PATCHED),
    "rename": ("", RENAMED, RENAMED),
    "kind": ("", PATCHED, RENAMED),  # a step becomes a call, or the reverse
    "move": ("", RENAMED),  # a step moves into an outer one
    "select": ("", RENAMED),  # a wait becomes a select
    "raise": ("",),
    "field": ("",),  # a value's class gains a required field
    "type": ("",),  # a field gets another type
    "compensation-added": ("",),
    "compensation-changed": ("",),
    "compensation-moved": ("", PATCHED),
}
"""Each mutation, and how it can be declared."""
UNCHANGED_SHARE = 0.1
"""These deploys change only the release label."""

_ADDED = (
    Statement("step"),
    Statement("step"),
    Statement("call", "plain"),
    Statement("sleep"),
    Statement("signal", "a"),
    Statement("signal", "poll"),
    Statement("book", "step"),
)
_RENAMEABLE = ("step", "flaky", "call", "sleep")
_FIXED = (*ENDINGS, "restart", "beside", "crowd", "collision", "seats")
"""These end the task or have fixed names, so no mutation takes them into its blocks."""


def mutate(program, rng):
    """Return the program with one `change`, or sometimes as it is."""
    if rng.random() < UNCHANGED_SHARE:
        return program
    mutation = rng.choice(list(MUTATIONS))
    declaration = rng.choice(MUTATIONS[mutation])

    def rewrite(rest):
        movable = []
        for each in rest[:2]:
            if any(inner.kind in _FIXED for inner in statements((each,))):
                break
            movable.append(each)
        old, new, taken = _sides(mutation, movable, rng)
        change = Statement("change", f"{mutation} {declaration}".strip(), blocks=(old, new))
        # Only a saved outcome fixes when a branch ends, and asking for a patch takes time.
        anchor = (Statement("step"),) * (declaration == PATCHED and _is_timed(program.body, site))
        return (change, *anchor, *rest[taken:])

    sites = [site for site in _sites(program.body) if site != (len(program.body),) or not has_ending(program)]
    site = rng.choice(sites)
    program = program._replace(body=_rewritten(program.body, site, rewrite))
    return failing(program) if mutation.startswith("compensation") else program


def _sites(block):
    """Yield each place for a statement: the indexes of the statements and blocks that lead to it."""
    for at, statement in enumerate(block):
        yield (at,)
        if statement.kind not in ("race", "abort"):
            for number, inner in enumerate(statement.blocks):
                yield from ((at, number, *site) for site in _sites(inner))
    yield (len(block),)


def _is_timed(block, site):
    """Whether the site is in a branch of which the code observes when it ends."""
    at, *deeper = site
    return bool(deeper) and (block[at].kind == "wait" or _is_timed(block[at].blocks[deeper[0]], deeper[1:]))


def _rewritten(block, site, rewrite):
    """rewrite: gets the statements from the site to the end of its block, and returns their replacement."""
    at, *deeper = site
    if not deeper:
        return (*block[:at], *rewrite(block[at:]))
    blocks = list(block[at].blocks)
    blocks[deeper[0]] = _rewritten(blocks[deeper[0]], deeper[1:], rewrite)
    return (*block[:at], block[at]._replace(blocks=tuple(blocks)), *block[at + 1 :])


def _keyed(statement, key, name=""):
    return statement._replace(key=key, name=name or key)


def _sides(mutation, movable, rng):
    """Return the old block, the new block, and how many of the program's own statements they have taken."""
    first, second, *_ = (*movable, rng.choice(_ADDED), rng.choice(_ADDED))
    first, second = _keyed(first, "p"), _keyed(second, "q")
    match mutation:
        case "add":
            return (), (_keyed(rng.choice(_ADDED), "p"),), 0
        case "remove":
            return (first,), (), len(movable[:1])
        case "reorder":
            return (first, second), (second, first), len(movable)
        case "rename" if first.kind in _RENAMEABLE:
            return (first,), (first._replace(name="q"),), len(movable[:1])
        case "raise":
            return (), (_keyed(Statement("broken"), "p"),), 0
        case "insert":
            o, p, q = (_keyed(Statement("step"), key, "each") for key in "opq")
            return (p, q), (o, p, q), 0
        case "argument":  # tq compares those of a call, and of a step whose name is repeated
            statement = rng.choice((Statement("step"), Statement("call", "plain")))
            o, p, q = (_keyed(statement, key, "each") for key in "opq")
            return ((o, p), (o, q), 0) if statement.kind == "step" else ((p,), (q,), 0)
    kind, old, new, new_name = rng.choice(_VARIANTS[mutation])
    return (_keyed(Statement(kind, old), "p"),), (_keyed(Statement(kind, new), "p", new_name),), 0


_VARIANTS = {
    "rename": [("approval", "", "", "q"), ("work", "step", "step", "q")],
    "kind": [("work", *options, name) for options in (("step", "call"), ("call", "step")) for name in "pq"],
    "move": [("work", "step", "moved", "p")],
    "select": [("approval", "", "select", "p")],
    "field": [("quote", "", "field", "p")],
    "type": [("quote", "", "type", "p")],
    "compensation-added": [
        ("book", "bare call", "compensate", "p"),
        ("book", "bare call", "call", "p"),
        ("book", "bare step", "step", "p"),
    ],
    "compensation-changed": [("book", "step", "corrected", "p")],
    "compensation-moved": [("book", "call", "compensate", "p")],
}
"""The mutations of one statement: its kind, its old and its new option, and its new name."""
