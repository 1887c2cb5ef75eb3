"""A model of tasks whose branches share variables and locks, and of the messages that arrive beside them.

`programs` writes a program, which `task.py` and `task.mjs` interpret. `driver` sends its messages and repairs
its task, in the virtual time of `world` or on the processes of `real`. `judge` checks what the task noted.
"""
