"""The implementation of `ctx.emit`. `tq/app/DESIGN.md` has its rule, its terms and a worked example."""
