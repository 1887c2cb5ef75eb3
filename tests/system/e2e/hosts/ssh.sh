#!/bin/sh
# Stands in for ssh: runs the command in the namespaces of a host that boot.sh made.
set -eu
if test "$1" = -n; then exec </dev/null; shift; fi
if test "$1" = --; then shift; fi
host=${1#*@}
shift
pid=$(cat "/run/hosts/$host/pid")
exec env -i $(cat /run/environment) nsenter --target "$pid" --net --mount sh -c "$*"
