#!/bin/bash
# Namespaces and cgroups in which a lab may act as the owner of a machine. sandbox.py runs this, as root.
#   sandbox.sh hold DIRECTORY                lasts until its input ends, and then removes all that it held
#   sandbox.sh enter DIRECTORY COMMAND...    runs a command inside
set -euo pipefail
verb=$1
directory=$2
shift 2

# Prints this process's own cgroup in each mounted hierarchy.
own_cgroups() {
  while IFS=: read -r _ controllers path; do
    if test -z "$controllers"; then
      root=$(findmnt --noheadings --first-only --output TARGET --types cgroup2) || continue
    else
      root=$(findmnt --noheadings --first-only --output TARGET --types cgroup --options "$controllers") || continue
    fi
    echo "$root${path%/}"
  done </proc/self/cgroup
}

make_cgroups() {
  for parent in $(own_cgroups); do
    group=$parent/tq-lab-$$
    mkdir "$group"
    echo "$group" >>"$directory/cgroups"
    # A new cpuset of cgroup v1 is empty, and takes no process.
    if test -e "$group/cgroup.clone_children" && test -e "$group/cpuset.cpus"; then
      cat "$parent/cpuset.cpus" >"$group/cpuset.cpus"
      cat "$parent/cpuset.mems" >"$group/cpuset.mems"
      echo 1 >"$group/cgroup.clone_children"
    fi
  done
}

join_cgroups() {
  while read -r group; do
    echo $BASHPID >"$group/cgroup.procs"
  done <"$directory/cgroups"
}

remove_everything() {
  trap '' HUP INT TERM PIPE
  set +e
  exec 2>/dev/null # processes and cgroups vanish while they are listed
  while read -r group; do
    for _ in $(seq 600); do # the last process stays until its file systems are unmounted
      find "$group" -name cgroup.procs -exec cat {} + | xargs --no-run-if-empty kill -KILL
      find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && break
      sleep 0.2
    done
    test ! -e "$group" || exit 1
  done <"$directory/cgroups"
  rm -rf --one-file-system "$directory"
}

case $verb in
  hold)
    mkdir "$directory"
    touch "$directory/cgroups"
    trap remove_everything EXIT
    make_cgroups
    (
      join_cgroups
      # When process 1 ends, the kernel ends all others, and frees the mounts and the network with them.
      exec unshare --cgroup --net --mount --uts --ipc --pid --fork --kill-child --mount-proc bash -euc '
        mount -t tmpfs -o mode=755 none /run
        ip link set lo up
        echo ready
        while true; do sleep 3600 & wait $!; done'
    ) </dev/null &
    echo $! >"$directory/holder"
    exec >/dev/null
    cat
    ;;
  enter)
    join_cgroups
    first=$(pgrep --parent "$(cat "$directory/holder")")
    exec nsenter --target "$first" --cgroup --net --mount --uts --ipc --pid --wd="$PWD" "$@"
    ;;
esac
