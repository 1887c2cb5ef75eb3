#!/bin/sh
# Installs Redis, RabbitMQ, PostgreSQL, PgBouncer, MariaDB, HAProxy and nginx from Debian where they are missing, and
# starts none of them: tests run private instances. Needs root, or sudo that asks nothing.
# Usage: servers.sh [PACKAGE]...    Without arguments, it installs them all.
set -eu

is_installed() {
  case $1 in
    redis-server) command -v redis-server ;;
    rabbitmq-server) ls /usr/lib/rabbitmq/bin/rabbitmq-server ;;
    postgresql) ls /usr/lib/postgresql/*/bin/postgres ;;
    mariadb-server) test -x /usr/sbin/mariadbd ;;
    *) test -x "/usr/sbin/$1" ;;
  esac >/dev/null 2>&1
}

test $# -gt 0 || set -- redis-server rabbitmq-server postgresql pgbouncer mariadb-server haproxy nginx
missing=
for package; do
  is_installed "$package" || missing="$missing $package"
done
test -n "$missing" || exit 0

as_root=
test "$(id -u)" = 0 || as_root="sudo -n"

# Debian starts a service when its package is installed, unless this program says no.
policy=/usr/sbin/policy-rc.d
if ! test -e "$policy"; then
  printf '#!/bin/sh\nexit 101\n' | $as_root tee "$policy" >/dev/null
  $as_root chmod 755 "$policy"
  trap '$as_root rm -f "$policy"' EXIT
fi

log=$(mktemp)
{ $as_root apt-get update -qq &&
  $as_root env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -y -qq \
    --no-install-recommends $missing; } </dev/null >"$log" 2>&1 || {
  cat "$log" >&2
  echo "the tests need$missing (Debian: apt install$missing)" >&2
  exit 1
}
rm -f "$log"

# The packages also enable their services for the next boot.
if command -v systemctl >/dev/null; then
  for service in $missing; do
    test "$service" != mariadb-server || service=mariadb
    $as_root systemctl disable "$service" >/dev/null 2>&1 || echo "could not disable the $service service" >&2
  done
fi
