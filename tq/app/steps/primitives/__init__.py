"""What a task can do besides a plain step, such as waiting, calling a child or answering a message.

Read `waits` first.
"""
