#!/bin/bash
# machine.sh NAME COMMAND...: process 1 of one machine, which cluster.sh starts in namespaces of its own.
# It hides what a kubelet or a container engine would otherwise change on the real machine.
set -euo pipefail
test $$ = 1
name=$1
home=$LAB/$name
shift
mkdir -p "$home"/{lib,log,sysctl}
umount --recursive --lazy /run/netns 2>/dev/null || true
mount -t tmpfs run /run
mount --bind "$home/lib" /var/lib
mount --bind "$home/log" /var/log
bash "$(dirname "$0")/cluster.sh" mount_cgroups

# Only the network's settings belong to a namespace. A kubelet insists on six others, so it is shown copies.
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  path=${setting%=*}
  echo "${setting#*=}" >"$home/sysctl/${path##*/}"
  test ! -e "/proc/sys/$path" || mount --bind "$home/sysctl/${path##*/}" "/proc/sys/$path"
done
mount --make-rshared /

mkdir /run/bin
for program in {iptables,ip6tables}{,-save,-restore}; do
  ln -s "$(command -v xtables-legacy-multi)" "/run/bin/$program"
done
export PATH=/run/bin:$PATH
hostname "$name"
cd "$home"
exec catatonit -- "$@"
