"""The model of rule 7: generated tasks that answer generated callers, under faults and deploys.

`programs` generates a conversation, `session` is the task's code, `world` runs it on the real step code,
client and state machine, and `judge` states the rule.
"""
