"""A model of the rule that a replay ends where the first run did. `tests/model/README.md` describes it."""
