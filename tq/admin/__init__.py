"""The `tq-admin` command-line tool."""
