#!/bin/sh
# Installed on the operator's machine as ssh. Fails one connection, once ~/connections-left has counted down
# to zero.
if test -e ~/connections-left; then
  left=$(cat ~/connections-left)
  if test "$left" = 0; then
    rm ~/connections-left
    echo "ssh: the connection was lost" >&2
    exit 255
  fi
  echo $((left - 1)) >~/connections-left
fi
exec /usr/bin/ssh "$@"
