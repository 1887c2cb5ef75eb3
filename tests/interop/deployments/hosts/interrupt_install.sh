#!/bin/sh
# Installed on a host under the names of the commands with which a deploy changes it. Kills the installation
# that is about to run one, once /run/steps-left has counted down to zero.
case "${0##*/} $1" in
  'systemctl show' | 'systemctl is-active') ;;
  *)
    if test -e /run/steps-left && grep -qa 'install\.sh\|restart-needed' "/proc/$PPID/cmdline"; then
      left=$(cat /run/steps-left)
      if test "$left" = 0; then
        unlink /run/steps-left
        echo "interrupted before ${0##*/} $*" >&2
        kill -KILL $PPID
        exit 1
      fi
      echo $((left - 1)) >/run/steps-left
    fi
    ;;
esac
PATH=/usr/sbin:/usr/bin exec "${0##*/}" "$@"
