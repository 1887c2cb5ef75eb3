#!/bin/sh
# Installs or updates tq over SSH, as root or with passwordless sudo. Written by `tq-admin init`.
# It stops at the first host that fails. Running it again continues a deploy that failed or was interrupted.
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
  # Not a pipeline, which would hide a file that tar cannot read. The archive has secrets, so it keeps no name.
  archive=$(mktemp)
  exec 3>"$archive" 4<"$archive"
  rm "$archive"
  tar -chf - install.sh packages "$@" >&3 || fail "cannot read the files for $destination"
  ssh -- "$destination" <&4 3>&- 4<&- \
    "d=\$(mktemp -d) && trap 'rm -rf \$d' EXIT && tar -xof - -C \$d && $SUDO sh \$d/install.sh $arguments" ||
    fail "the installation on $destination failed, and this deploy stops there"
  exec 3>&- 4<&-
}

# Waits about three minutes: a broker verifies its data before it listens.
wait_for_broker() {
  address=${1#*@}:${TQ_BROKER_ADDR##*:}
  times_down=0
  for _ in $(seq 60); do
    status=0
    output=$(tq-admin --broker-addr "$address" health 2>&1) || status=$?
    if ! ssh -n -- "$1" "$SUDO systemctl is-active --quiet tq-broker"; then
      # A broker that was failing before this deploy is down once more before it reads the new files.
      times_down=$((times_down + 1))
      test "$times_down" -lt 3 || break
    elif test "$status" -le 1; then # a broker without a quorum answers with 1
      case $output in *AUTHENTICATION_FAILED*) echo "warning: $1: $output" >&2 ;; esac
      return
    fi
  done
  ssh -n -- "$1" "$SUDO journalctl --no-pager --output cat --lines 10 --unit tq-broker" >&2 || true
  fail "the broker on $1 does not serve, and this deploy stops there.
$output
Check \`journalctl -u tq-broker\` on $1, and that the firewall allows $address"
}

needs_restart() {
  status=0
  ssh -n -- "$1" test -e /etc/tq/restart-needed || status=$?
  test "$status" -le 1 || fail "cannot reach $1, so it and the later brokers were not restarted; run this again"
  return "$status"
}

restart_broker() {
  echo "$1: restarting"
  ssh -n -- "$1" \
    "$SUDO flock /run/tq-install.lock sh -c 'systemctl restart tq-broker && rm -f /etc/tq/restart-needed'" ||
    fail "the restart on $1 failed or was cut off, and this deploy stops there; run it again"
  wait_for_broker "$1"
  tq-admin cluster-status --wait >/dev/null ||
    fail "the cluster has not recovered from the restart of $1, and this deploy stops there.
Repair it and run this again"
}

check_directory() {
  for target; do
    test -f "hosts/${target#*@}/broker.env" ||
      fail "${target#*@} is not one of the nodes:" $(ls hosts) "- add it with tq-admin init --nodes"
    cmp -s cluster.yaml "hosts/${target#*@}/cluster.yaml" ||
      fail "cluster.yaml has changed; run \`tq-admin init $PWD\` first"
    cmp -s ca.pem "hosts/${target#*@}/ca.pem" ||
      echo "warning: $target gets an earlier ca.pem; run \`tq-admin init $PWD\` and deploy again" >&2
  done
}

# Finishes one host before it changes the next, so that a bad release or setting reaches only one. If the cluster
# is not whole, a later host may be the one that this deploy repairs, so the restarts wait until all are installed.
deploy_brokers() {
  command -v tq-admin >/dev/null || fail "tq-admin is not on the PATH; activate its virtual environment"
  check_directory "$@"
  . ./operator.env
  postponed=
  for target; do
    install_on "$target" "broker ${target#*@}" "hosts/${target#*@}"
    wait_for_broker "$target"
    needs_restart "$target" || continue
    if test -z "$postponed" && tq-admin cluster-status --wait --wait-timeout 20s >/dev/null 2>&1; then
      restart_broker "$target"
    else
      echo "$target: its restart waits, because a node is missing or behind"
      postponed="$postponed $target"
    fi
  done
  for target in $postponed; do
    tq-admin cluster-status --wait >/dev/null ||
      fail "a node is missing or behind, so $target and the later brokers are not restarted.
Repair it and run this again, or run \`systemctl restart tq-broker\` on each host yourself"
    restart_broker "$target"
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
