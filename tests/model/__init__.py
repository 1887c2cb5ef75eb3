"""A model of durable tasks, which checks the five rules of `tq/app/DESIGN.md` on generated programs.

`programs` writes a program, and `execution` runs it on the real step code and state machine. `reference` says
what it must do, and shares no code with tq. `judge` compares the two, and `search` tries every fault.
"""
