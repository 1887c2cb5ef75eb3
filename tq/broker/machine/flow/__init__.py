"""Flow control: limits, fairness, debounce and queue weights. See "Flow control" in `../DESIGN.md`."""
