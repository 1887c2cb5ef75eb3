"""Debian hosts with their own systemd, sshd, sudo, journald and disk, for the production guide."""
