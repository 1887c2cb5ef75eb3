#!/bin/bash
# Boots and stops Debian hosts inside a sandbox. site.py runs this, and explains the verbs.
# LAB is the directory for their disks, SYSTEM the Debian system under each disk, and WHEELS the package index.
# Every host sees the directory CACHE as /var/cache/lab. DOWNLOADS is where it finds the list of Pythons for uv.
set -euo pipefail
DISK_SIZE=8G
verb=$1
host=${2:-}
root=/run/roots/$host
disk=/run/disks/$host
group=/sys/fs/cgroup/$host

address_of() {
  case $1 in
    desk) echo "${GATEWAY%.*}.100" ;;
    host[1-9]) echo "${GATEWAY%.*}.1${1#host}" ;;
    *) echo "no such host: $1" >&2 && exit 2 ;;
  esac
}

start_network() {
  mount -t sysfs none /sys
  mount -t cgroup2 none /sys/fs/cgroup
  # Without an address of its own, a bridge takes the lowest of its ports', which changes as hosts come and go.
  ip link add hosts0 address 02:00:00:00:00:01 type bridge
  ip address add "$GATEWAY/24" dev hosts0
  ip link set hosts0 up
  for each in desk host{1..9}; do
    echo "$(address_of "$each") $each"
  done >/run/names
  dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --addn-hosts=/run/names --local=/#/ --user=root --pid-file=
  for file in "$WHEELS"/*; do
    project=$(basename "$file" | sed 's/-[0-9].*//' | tr 'A-Z_.' 'a-z--')
    mkdir -p "/run/index/$project"
    ln -s "$file" "/run/index/$project/"
  done
  setsid --fork "$PYTHON" -m http.server --bind "$GATEWAY" --directory /run/index 80 &>/dev/null </dev/null
  ssh-keygen -q -t ed25519 -N '' -f /run/key
}

mount_disk() {
  mkdir -p "$disk" "$root"
  device=$(losetup --find --show "$LAB/$host.disk")
  trap 'losetup --detach "$device"' EXIT # the kernel then frees it when its last user ends
  mount -o noinit_itable "$device" "$disk"
  mkdir -p "$disk"/{upper,work}
  mount -t overlay -o "lowerdir=$SYSTEM,upperdir=$disk/upper,workdir=$disk/work" none "$root"
}

create() {
  address=$(address_of "$host")
  mkfs.ext4 -q -E lazy_itable_init=1,lazy_journal_init=1 "$LAB/$host.disk" $DISK_SIZE >/dev/null
  mount_disk
  cd "$root"
  echo "$host" >etc/hostname
  printf '%s\n' "127.0.1.1 $host" "127.0.0.1 localhost" "::1 localhost" >etc/hosts
  echo "nameserver $GATEWAY" >etc/resolv.conf
  printf '%s\n' '[Match]' Name=host0 '[Network]' "Address=$address/24" LinkLocalAddressing=no \
    >etc/systemd/network/10-lab.network
  printf '%s\n' '[global]' "index-url = http://$GATEWAY/" "trusted-host = $GATEWAY" \
    'disable-pip-version-check = true' >etc/pip.conf
  mkdir -p etc/uv
  printf '%s\n' "index-url = 'http://$GATEWAY/'" "python-downloads-json-url = '$DOWNLOADS'" >etc/uv/uv.toml
  tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
  ssh-keygen -q -t ed25519 -N '' -f etc/ssh/ssh_host_ed25519_key
  install -d -o 1000 -g 1000 -m 700 var/lib/admin/.ssh
  install -o 1000 -m 600 /run/key.pub var/lib/admin/.ssh/authorized_keys
  if test "$host" = desk; then
    install -o 1000 -m 600 /run/key var/lib/admin/.ssh/id_ed25519
    # The default exchange of keys would take a third of the tests' time.
    printf '%s\n' 'StrictHostKeyChecking accept-new' 'LogLevel error' 'KexAlgorithms curve25519-sha256' \
      'ConnectTimeout 10' >etc/ssh/ssh_config.d/lab.conf
  fi
  sync --file-system .
}

# Runs the host until it is off. systemd-nspawn keeps the kernel's settings read-only, and exits with 133 for a
# reboot. It comes from SYSTEM, so that this machine needs no systemd.
supervise() {
  libraries=$(dirname "$SYSTEM"/usr/lib/*-linux-gnu/libc.so.6)
  status=133
  while test $status = 133; do
    test ! -e "$group" || find "$group" -depth -type d -exec rmdir {} +
    mkdir "$group"
    ip link delete "vb-$host" 2>/dev/null || true
    status=0
    (
      echo $BASHPID >"/run/$host.pid"
      echo $BASHPID >"$group/cgroup.procs"
      export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_LOCK=0
      exec "$libraries"/ld-linux-*.so.[0-9] --library-path "$libraries:$libraries/systemd" \
        "$SYSTEM/usr/bin/systemd-nspawn" --quiet --boot --directory "$root" --machine "$host" --register=no \
        --keep-unit --network-bridge hosts0 --resolv-conf=off --timezone=off --link-journal=no \
        --console=read-only --bind-ro "$CACHE:/var/cache/lab"
    ) || status=$?
  done
}

power_on() {
  mountpoint -q "$root" || mount_disk
  setsid --fork bash "$0" supervise "$host" </dev/null &>>"$LAB/$host.log"
}

cut_power() {
  ip link set "vb-$host" down # first, so that no peer sees a connection close
  echo 1 >"$group/cgroup.freeze"
  # EXT4_IOC_SHUTDOWN without a flush: the disk keeps only what had reached it.
  "$PYTHON" -c 'import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack("I", 2))' "$disk"
  echo 1 >"$group/cgroup.kill"
  timeout 60 sh -c 'while grep -q "populated 1" "$0"; do sleep 0.1; done' "$group/cgroup.events"
  echo 0 >"$group/cgroup.freeze"
  umount "$root" "$disk"
  # A host that booted later still holds the old file system, whose cached blocks could yet be written to its file.
  cp --sparse=always "$LAB/$host.disk" "$LAB/$host.copy"
  mv "$LAB/$host.copy" "$LAB/$host.disk"
  rm -rf "/run/systemd/nspawn/propagate/$host"
}

init_of_host() {
  pgrep --parent "$(cat "/run/$host.pid")" --exact systemd
}

# Returns when the host has shut down. A shell must not be open then: it would be stopped, and never be reaped.
reboot() {
  init=$(init_of_host)
  kill -RTMIN+5 "$init" # what `systemctl reboot` asks for
  timeout 300 tail --pid "$init" --sleep-interval 0.1 --follow /dev/null
}

# Runs a script as the user admin, without SSH.
shell() {
  init=$(init_of_host)
  mkdir -p "$group/payload/visitors"
  echo $$ >"$group/payload/visitors/cgroup.procs"
  exec nsenter --target "$init" --all --root setpriv --reuid 1000 --regid 1000 --init-groups \
    env -i --chdir /var/lib/admin HOME=/var/lib/admin USER=admin LANG=C.UTF-8 PATH=/usr/local/bin:/usr/bin \
    bash -ec "$1"
}

case $verb in
  start_network | create | supervise | power_on | cut_power | reboot) "$verb" ;;
  shell) shell "$3" ;;
  *) exit 2 ;;
esac
