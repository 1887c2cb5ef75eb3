"""Runs conversations, and counts what they have exercised."""

from collections import Counter

from tests.model.conversations.judge import violations
from tests.model.conversations.programs import generate
from tests.model.conversations.world import World
from tests.model.warmth import duration_ms


def check(seeds, is_warm=False):
    """Return how often each event, outcome and warning occurred, and a text for each violating seed."""
    seen, findings = Counter(), []
    for seed in seeds:
        conversation = generate(seed)
        world = World(conversation, warm_ms=duration_ms(seed) if is_warm else 0)
        try:
            record = world.run()
        except Exception as error:
            error.add_note(f"in seed {seed}")
            raise
        seen += record.events + record.warnings
        if is_warm:
            seen += world.broker.warm.seen
        seen.update(
            type(each).__name__.replace("list", "reply") for asks in record.outcomes.values() for each in asks
        )
        seen.update({"parking": len(record.parkings), "second task": len(record.tasks) > 1})
        if violation := next(violations(conversation, record), None):
            findings.append(f"seed {seed}: {violation}\n  {conversation}")
    return seen, findings
