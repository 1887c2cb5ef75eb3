"""docs/operations/production.md on the hosts of `lab.debian_hosts`. `make interop-hosts` runs these."""
