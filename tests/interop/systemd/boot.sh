#!/bin/bash
# Process 1 of new network, mount and PID namespaces. Installs a deployment directory in memory, and starts systemd.
#   boot.sh PYTHON_PREFIX SITE_PACKAGES CHECKOUT DEPLOYMENT CONTROL_GROUP
# This is the user manager, which changes no setting of the machine. As root, it applies every restriction of a unit.
set -eu
test $$ = 1
python=$1 site=$2 checkout=$3 deployment=$4 group=$5

# The programs, where the services' users can read them.
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/{python,site,code,units/service.d,user,systemd/system}
mount --bind -o ro "$python" /run/python
mount --bind -o ro "$site" /run/site
cp -a "$checkout/tq" /run/code
for path in /etc /opt /srv /var /usr/local/bin; do
  mkdir -p "/run/upper$path" "/run/scratch$path"
  mount -t overlay -o "lowerdir=$path,upperdir=/run/upper$path,workdir=/run/scratch$path" none "$path"
done
ln -s /run/user/systemd/inaccessible /run/systemd  # where a manager that is root looks for them
ip link set lo up

program() {
  printf '#!/run/python/bin/python3\nimport sys\nfrom %s import main\nsys.exit(main())\n' "$2" |
    install -D /dev/stdin "$1"
}
program /usr/local/bin/tq-broker tq.broker.main
program /usr/local/bin/tq-admin tq.admin.main
program /opt/tq/workers/shop/bin/tq-worker tq.worker.main

cd "$deployment"
for user in tq tq-worker; do
  useradd --system --user-group --home-dir /var/lib/$user $user
done
install -d -o tq -g tq -m 750 /var/backups/tq
install -D -t /etc/tq -o tq -m 600 hosts/localhost/{broker.env,broker.key,cluster.yaml}
install -t /etc/tq -m 644 hosts/localhost/broker.pem ca.pem worker.env worker-shop.env
install -D -t /srv/shop -m 644 shop.py
install -t /run/units -m 644 hosts/localhost/tq-broker.service tq-worker@.service
printf '[Unit]\n' | tee /run/units/{default,basic}.target >/dev/null
printf '[Service]\nStandardOutput=append:%s/units.log\n' "$deployment" >/run/units/service.d/log.conf

echo $$ >"$group/cgroup.procs"
cd /
XDG_CONFIG_HOME=/var/lib XDG_STATE_HOME=/var/lib SYSTEMD_UNIT_PATH=/run/units SYSTEMD_GENERATOR_PATH=/run/none \
  SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/run/none unshare --cgroup sh -ec \
  'mount -t cgroup2 none /sys/fs/cgroup; exec /lib/systemd/systemd --user --log-target=console' &
wait
