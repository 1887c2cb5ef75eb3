"""Programs that need the packages of `test_agents.py`, and run in its environments."""
