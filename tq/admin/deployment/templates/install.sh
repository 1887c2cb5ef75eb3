#!/bin/sh
# Installs a broker or a worker on this host, as root. deploy.sh runs it. Written by `tq-admin init`.
#   install.sh broker HOST | install.sh worker NAME
# It may be interrupted after any command, even by a power loss. The next run then completes its work.
set -eu
umask 022
cd "$(dirname "$0")"
bundle=$PWD
LOCK=/run/tq-install.lock
LOCK_WAIT_SECONDS=1800
PYTHON_VERSION=3.14

fail() {
  echo "install.sh: $*" >&2
  exit 1
}

# An installation goes on when its SSH connection ends, so that of an interrupted deploy may still be running.
# Subprocesses inherit the lock, so that it also covers a pip that outlives this script.
take_lock() {
  exec 9>$LOCK
  flock --nonblock 9 && return
  echo "waiting for another installation on this host"
  flock --wait $LOCK_WAIT_SECONDS 9 ||
    fail "another installation still holds $LOCK after $LOCK_WAIT_SECONDS s; end it and run this again"
}

add_user() {
  id "$1" >/dev/null 2>&1 && return
  groupadd --system --force "$1"
  useradd --system --gid "$1" --home-dir "/var/lib/$1" --shell /usr/sbin/nologin "$1"
}

# create_environment PYTHON DIRECTORY
create_environment() {
  "$1" -m venv --clear "$2" ||
    fail "cannot create $2, for the reason above; if that is ensurepip, Debian needs ${1##*/}-venv"
}

# A power loss must neither keep the mark without the files, nor lose the mark of a directory that is in use.
mark_complete() {
  sync --file-system "$1"
  touch "$1/complete"
  sync "$1/complete" "$1"
}

# Sets $python to the host's own Python of this version, or else to one that uv downloads. A release of tq
# that pins a later uv gets a later patch release.
choose_python() {
  for python in /usr/local/bin/python$PYTHON_VERSION /usr/bin/python$PYTHON_VERSION; do
    test ! -x $python || return 0
  done
  uv=$(grep -s '^uv==' "$bundle/packages/constraints.txt" || echo uv)
  home=/opt/tq/pythons/$PYTHON_VERSION-$(echo "$uv" | tr -cd 'a-z0-9.')
  python=$home/bin/python$PYTHON_VERSION
  test ! -e "$home/complete" || return 0
  echo "downloading Python $PYTHON_VERSION into $home"
  rm -rf "$home"
  create_environment python3 "$home/uv"
  "$home/uv/bin/pip" install --quiet --find-links "$bundle/packages" "$uv" &&
    UV_PYTHON_BIN_DIR=$home/bin PATH=$home/bin:$PATH "$home/uv/bin/uv" python install --quiet --no-cache \
      --system-certs --compile-bytecode --install-dir "$home" $PYTHON_VERSION ||
    fail "cannot download Python $PYTHON_VERSION, for the reason above; nothing that runs was changed.
Install it as /usr/local/bin/python$PYTHON_VERSION, or set python-install-mirror in /etc/uv/uv.toml"
  rm -rf "$home/uv"
  mark_complete "$home"
}

# build_release OPTION FILE: set $release to a virtual environment with tq and a constraints or requirements
# file. It is named after its inputs, so running programs never see their files change.
build_release() {
  test -f "$2" || set -- --constraint /dev/null
  choose_python
  python=$(readlink -f "$python") # an environment looks for the standard library beside this path
  named=$(name_release /opt/tq/releases "$bundle/packages" "$1" "$2")
  release=${named% hashed}
  test ! -e "$release/complete" || return 0
  echo "building $release"
  create_environment "$python" "$release"
  if test "$release" != "$named"; then
    # One hash makes pip demand hashes for everything in the command, and tq has none.
    pip_install "$2" "$1" "$2"
    "$release/bin/pip" list --format freeze --exclude pip --exclude setuptools >"$release/pins.txt"
    pip_install "tq with the versions in $2" --constraint "$release/pins.txt" "$bundle"/packages/tq-*.whl
  else
    pip_install "tq and $2" "$1" "$2" "$bundle"/packages/tq-*.whl
  fi
  mark_complete "$release"
}

# pip_install WHAT ARGUMENT...
pip_install() {
  what=$1
  shift
  "$release/bin/pip" install --quiet --find-links "$bundle/packages" "$@" ||
    fail "pip could not install $what, for the reason above; nothing that runs was changed"
}

name_release() {
  "$python" -I - "$@" <<'END'
# tq-admin init puts environment_name.py here.
END
}

# put OWNER MODE FILE TARGET: replace a file atomically.
put() {
  install -o "$1" -m "$2" "$3" "$4.new"
  sync "$4.new"
  mv "$4.new" "$4"
}

# Refuses to move a host to another cluster, as a directory that was initialized anew would.
check_same_cluster() {
  test -s /etc/tq/broker.env || return 0
  for name in TQ_RAFT_SECRET TQ_NODE_ID; do
    # In a rotation, the host's second secret becomes its first.
    sed 's/^TQ_RAFT_SECOND_SECRET=/TQ_RAFT_SECRET=/' /etc/tq/broker.env | grep -qxF "$(grep "^$name=" broker.env)" ||
      fail "/etc/tq/broker.env has a different $name, so this host belongs to another deployment or is
another node. Nothing was changed. To replace its secrets anyway, remove that file"
  done
}

install_broker() {
  cd "hosts/$1"
  check_same_cluster
  build_release --constraint "$bundle/packages/constraints.txt"
  (set -a && . ./broker.env && CA_PATH=ca.pem CERT_PATH=broker.pem KEY_PATH=broker.key \
    "$release/bin/tq-broker" --config cluster.yaml --validate >/dev/null) ||
    fail "the broker would not start, so tq-broker was left as it is"
  add_user tq
  install -d -m 755 /etc/tq
  install -d -o tq -g tq -m 750 /var/backups/tq
  cmp -s cluster.yaml /etc/tq/cluster.yaml && cmp -s broker.env /etc/tq/broker.env &&
    cmp -s tq-broker.service /etc/systemd/system/tq-broker.service &&
    test "$(readlink /usr/local/bin/tq-broker)" = "$release/bin/tq-broker" ||
    touch /etc/tq/restart-needed
  put root 600 broker.env /etc/tq/broker.env
  put tq 600 broker.key /etc/tq/broker.key
  put tq 600 cluster.yaml /etc/tq/cluster.yaml
  put root 644 broker.pem /etc/tq/broker.pem
  put root 644 ca.pem /etc/tq/ca.pem
  put root 644 tq-broker.service /etc/systemd/system/tq-broker.service
  ln -sf "$release/bin/tq-broker" "$release/bin/tq-admin" /usr/local/bin/
  systemctl daemon-reload
  if systemctl is-active --quiet tq-broker; then
    systemctl reload tq-broker
  else
    systemctl enable tq-broker
    systemctl restart tq-broker
    rm -f /etc/tq/restart-needed
  fi
  sync --file-system /etc/tq /etc/systemd/system /usr/local/bin
}

# Prints a file's settings without a byte order mark, carriage returns or `export`, which systemd misreads.
normalize() {
  LC_ALL=C sed -e "1s/^$(printf '\357\273\277')//" -e 's/[[:space:]]*$//' -e 's/^[[:space:]]*//' \
    -e 's/^export  *//' -e 's/^\([A-Za-z0-9_]*\)[[:space:]]*=[[:space:]]*/\1=/' "$1" | tr '\r' '\n'
}

# Runs `tq-worker --check` as the unit would start the worker. Values are never evaluated by the shell.
check_worker() (
  for file in worker.env settings.env; do
    number=0
    while IFS= read -r line || test -n "$line"; do
      number=$((number + 1)) value=${line#*=}
      case $line in '' | '#'* | ';'*) continue ;; esac
      case ${line%%=*} in
        "$line" | '' | [0-9]* | *[!A-Za-z0-9_]*) fail "line $number of workers/$1.env is not NAME=value" ;;
      esac
      case $value in
        \"*\" | \'*\') value=${value#?} value=${value%?} ;;
        *[[:space:]]'#'*) fail "line $number of workers/$1.env: move the comment to its own line, or quote the value" ;;
      esac
      export "${line%%=*}=$value"
    done <"$file"
  done
  test -n "${TQ_APP:-}${TQ_CONFIG:-}" || echo "workers/$1.env has no TQ_APP, so it serves the built-in tasks"
  cd "/srv/$1" && install -d -o tq-worker -g tq-worker "/var/lib/tq-worker/$1" || exit
  HOME=/var/lib/tq-worker STATE_DIRECTORY=/var/lib/tq-worker/$1 TQ_TLS_CA=$trial_ca \
    /usr/bin/setpriv --reuid tq-worker --regid tq-worker --init-groups "$release/bin/tq-worker" --check 9>&-
)

# watch_worker UNIT SECONDS: fail if the unit's process fails within that time. It reads no log line, because
# the user chooses their level and format.
watch_worker() {
  first=$(systemctl show --value --property MainPID "$1")
  for _ in $(seq "$2"); do
    sleep 1
    test "$first" != 0 && test "$(systemctl show --value --property MainPID "$1")" = "$first" && continue
    if test "$(systemctl is-active "$1")" = inactive; then
      echo "warning: $1 has ended without an error, as it does with TQ_BURST, and takes no more tasks" >&2
      return
    fi
    journalctl --no-pager --output cat --lines 20 --unit "$1" >&2
    fail "$1 passed its check, but fails under systemd, so it takes no tasks on this host.
If its sandbox is the cause, allow what it needs with \`systemctl edit $1\`"
  done
}

install_worker() {
  normalize "workers/$1.env" >settings.env
  mkdir -p "/srv/$1" /opt/tq/workers
  cd "/srv/$1"
  if test -f requirements.txt; then
    build_release --requirement requirements.txt
  else
    build_release --constraint "$bundle/packages/constraints.txt"
  fi
  cd "$bundle"
  add_user tq-worker
  install -d -m 755 /etc/tq
  # The installed CA is replaced only after the check, and the worker's user cannot read this directory.
  trial_ca=/etc/tq/ca.trial.pem
  trap 'rm -f $trial_ca' EXIT
  put root 644 ca.pem $trial_ca
  began=$(date +%s)
  check_worker "$1" || fail "the worker would not start, so tq-worker@$1 was left as it is"
  check_seconds=$(($(date +%s) - began + 1))
  put root 644 ca.pem /etc/tq/ca.pem
  put root 600 worker.env /etc/tq/worker.env
  put root 600 settings.env "/etc/tq/worker-$1.env"
  put root 644 tq-worker@.service /etc/systemd/system/tq-worker@.service
  ln -sfn "$release" "/opt/tq/workers/$1"
  systemctl daemon-reload
  systemctl enable "tq-worker@$1"
  sync --file-system /etc/tq /etc/systemd/system /opt/tq/workers "/srv/$1"
  systemctl restart "tq-worker@$1"
  # The check ran outside the unit's sandbox. A worker starts about as quickly inside it.
  watch_worker "tq-worker@$1" $((2 * check_seconds + 2))
}

test "$(id -u)" = 0 || fail "run this as root"
take_lock
case "$#:${1:-}" in
  2:broker) install_broker "$2" ;;
  2:worker) install_worker "$2" ;;
  *) fail "usage: install.sh broker HOST | install.sh worker NAME" ;;
esac
