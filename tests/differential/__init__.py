"""Runs generated programs on two versions of tq, and compares what they do.

    python -m tests.differential 0.8.0 tree --seed 1 --programs 400

`programs` generates them. `runner` starts a version's broker, workers and clients. Those import
`application`, which turns each program into a task and may use only the public API of every version compared.
`scenarios` has further programs, on which an operator acts while they run. `corpus` runs both kinds.

`comparison` lists the differences, and `accepted` names those that are intended.
"""
