"""tq against real programs from other ecosystems. Only `make interop` runs these."""
