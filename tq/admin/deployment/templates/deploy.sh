#!/bin/sh
# Installs or updates tq over SSH, as root or with passwordless sudo. Written by `tq-admin init`.
set -eu

usage() {
  echo "usage: deploy.sh broker [USER@]HOST...
       deploy.sh worker NAME [USER@]HOST...    with the settings in workers/NAME.env" >&2
  exit 2
}

fail() {
  echo "deploy.sh: $*" >&2
  exit 1
}

# Expanded by the remote shell.
SUDO='$(test "$(id -u)" = 0 || echo sudo -n)'

# install_on TARGET ARGUMENTS FILE...: copy the files to a private directory and run install.sh there.
install_on() {
  destination=$1 arguments=$2
  shift 2
  echo "$destination: installing $arguments"
  tar -chf - install.sh packages "$@" | ssh -- "$destination" \
    "d=\$(mktemp -d) && trap 'rm -rf \$d' EXIT && tar -xof - -C \$d && $SUDO sh \$d/install.sh $arguments" ||
    fail "the installation on $destination failed"
}

# Waits about three minutes: a broker verifies its data before it listens.
wait_for_broker() {
  address=${1#*@}:${TQ_BROKER_ADDR##*:}
  for _ in $(seq 60); do
    status=0
    output=$(tq-admin --broker-addr "$address" health 2>&1) || status=$?
    test "$status" = 3 || return 0
    ssh -n -- "$1" systemctl is-active --quiet tq-broker || break
  done
  fail "$output
Check \`journalctl -u tq-broker\` on $1, and that the firewall allows $address"
}

wait_for_cluster() {
  tq-admin cluster-status --wait >/dev/null ||
    fail "a node is missing or behind, so no further broker is restarted.
Repair it and run this again, or run \`systemctl restart tq-broker\` on each host yourself"
}

deploy_brokers() {
  command -v tq-admin >/dev/null || fail "tq-admin is not on the PATH; activate its virtual environment"
  for target; do
    test -f "hosts/${target#*@}/broker.env" ||
      fail "${target#*@} is not one of the nodes:" $(ls hosts) "- add it with tq-admin init --nodes"
    cmp -s cluster.yaml "hosts/${target#*@}/cluster.yaml" ||
      fail "cluster.yaml has changed; run \`tq-admin init $PWD\` first"
  done
  . ./operator.env
  for target; do
    install_on "$target" "broker ${target#*@}" "hosts/${target#*@}"
    wait_for_broker "$target"
  done
  for target; do
    if ssh -n -- "$target" test -e /etc/tq/restart-needed; then
      wait_for_cluster
      echo "$target: restarting"
      ssh -n -- "$target" "$SUDO sh -c 'systemctl restart tq-broker && rm /etc/tq/restart-needed'"
      wait_for_broker "$target"
      wait_for_cluster
    fi
  done
}

deploy_workers() {
  name=$1
  shift
  case $name in '' | *[!A-Za-z0-9_-]*) fail "a worker's name has only letters, digits, - and _: $name" ;; esac
  test $# -gt 0 || usage
  test -f "workers/$name.env" || fail "$PWD/workers/$name.env is missing; write TQ_APP=MODULE:APP into it"
  for target; do
    install_on "$target" "worker $name" ca.pem worker.env tq-worker@.service "workers/$name.env"
  done
}

test $# -ge 2 || usage
cd "$(dirname "$0")"
test "$(ls packages/tq-*.whl 2>/dev/null | wc -l)" -eq 1 ||
  fail "$PWD/packages must hold exactly one wheel of tq; in a checkout, run
  pip wheel --no-deps --wheel-dir $PWD/packages ."
role=$1
shift
case $role in
  broker) deploy_brokers "$@" ;;
  worker) deploy_workers "$@" ;;
  *) usage ;;
esac
