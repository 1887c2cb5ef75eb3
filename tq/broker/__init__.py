"""The broker. `node` assembles its parts."""
