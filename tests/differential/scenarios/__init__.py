"""Programs to which something happens while they run, such as a deploy, a cancel or the loss of a store.

Each family of scenarios is a module that `families` lists. The module declares the family's dimensions, what
is observed, and how an operator plays a scenario. The family's tasks are in `apps`.

`runner` starts a version's broker and one `client`. The client plays all scenarios at once, each group in a
`site` of its own. Both sides may use only the public API of 0.4.0, and neither knows which version runs.
"""
