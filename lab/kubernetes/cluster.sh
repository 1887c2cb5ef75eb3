#!/bin/bash
# Starts and stops the machines of a Kubernetes cluster inside a sandbox. cluster.py runs this, and explains
# the verbs. LAB is the directory for their files, and IMAGES an archive that every node imports.
set -euo pipefail
here=$(dirname "$0")
verb=$1
number=${2:-}
node=node$number

# Mounts the hierarchies of cgroup v1, whose roots are the cgroups of the caller's namespace.
mount_cgroups() {
  umount --recursive --lazy /sys
  mount -t sysfs -o ro sysfs /sys
  mount -t tmpfs cgroup /sys/fs/cgroup
  for controllers in $(cut -d: -f2 /proc/self/cgroup); do
    mkdir "/sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
  done
}

# boot MACHINE NETWORK_NAMESPACE COMMAND...
boot() {
  mkdir -p "$LAB/$1"
  (
    for hierarchy in /sys/fs/cgroup/*; do
      mkdir -p "$hierarchy/$1"
      echo $BASHPID >"$hierarchy/$1/cgroup.procs"
    done
    echo $BASHPID >"/run/$1.pid"
    exec setsid nsenter --net="$2" unshare --mount --uts --ipc --cgroup --pid --kill-child --mount-proc \
      bash "$here/machine.sh" "$1" "${@:3}"
  ) </dev/null &>>"$LAB/$1/boot.log" &
}

start_control_plane() {
  mount_cgroups
  echo "nameserver $GATEWAY" >"$LAB/resolv.conf"
  mount --bind "$LAB/resolv.conf" /etc/resolv.conf
  ip link add lan address 02:00:00:00:00:01 type bridge
  ip address add "$GATEWAY/24" dev lan
  ip link set lan up
  boot control /proc/1/ns/net bash "$here/control_plane.sh"
}

start_node() {
  network=${GATEWAY%.*}
  ip netns add "$node"
  ip link add "$node" type veth peer eth0 address "02:00:00:00:00:1$number" netns "$node"
  ip link set "$node" master lan up
  ip route replace "10.244.$number.0/24" via "$network.1$number"
  ip -n "$node" -batch - <<END
link set lo up
link set eth0 up
address add $network.1$number/24 dev eth0
route add default via $GATEWAY
route add blackhole 10.244.$number.0/24
END
  # As on a cloud network, neither a deleted pod's address (above) nor a lost node (below) answers anything.
  for other in 1 2 3; do
    test "$other" != "$number" || continue
    ip -n "$node" route add "10.244.$other.0/24" via "$network.1$other"
    ip -n "$node" neighbour add "$network.1$other" lladdr "02:00:00:00:00:1$other" dev eth0
  done
  nsenter --net="/run/netns/$node" sysctl --quiet --write net.ipv4.ip_forward=1
  boot "$node" "/run/netns/$node" bash "$here/node.sh" "$number" "$network.1$number"
}

lose_node() {
  ip link delete "$node" # first, so that nobody sees a connection close
  first=$(pgrep --parent "$(cat "/run/$node.pid")")
  kill -KILL "$first" # which ends all others
  timeout 120 tail --pid "$first" --sleep-interval 0.1 --follow /dev/null
  ip netns delete "$node"
}

case $verb in
  mount_cgroups | start_control_plane | start_node | lose_node) "$verb" ;;
  *) exit 2 ;;
esac
