"""A model of durable tasks, which checks the rules of `tq/app/DESIGN.md` on generated programs.

`programs` writes a program, `combinations` adds to it, and `mutations` makes a second version. `execution`
runs it on the real step code and state machine, while `rollout` changes the workers. `reference` says what it
must do, and shares no code with tq. `judge` and `deploy_judge` compare the two, and `search` tries every
fault and deploy. `bugs` plants a bug at each position, and checks that the task is only parked.
"""
