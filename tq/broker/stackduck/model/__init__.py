"""StackDuck's data formats and their mapping to tq tasks, as of the stackduck 0.1.3 crate."""
