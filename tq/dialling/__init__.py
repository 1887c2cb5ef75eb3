"""Opens TCP and TLS connections for clients, workers and Raft peers. `DESIGN.md` states the rules."""
