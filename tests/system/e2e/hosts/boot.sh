#!/bin/bash
# Process 1 of new network, mount and PID namespaces. Creates empty hosts, whose files exist only in memory.
#   boot.sh PYTHON_PREFIX SITE_PACKAGES CHECKOUT HOST...
set -eu
test $$ = 1
python=$1 site=$2 checkout=$3
shift 3
here=$(dirname "$0")

# Python and tq's dependencies, where the services' users can read them. tq itself comes from the wheel.
mount -t tmpfs -o mode=755 none /run
mkdir /run/{python,site,dependencies,bin,checkout,home,releases}
mount --bind -o ro "$python" /run/python
mount --bind -o ro "$site" /run/site
for path in /run/site/*; do
  case ${path##*/} in tq | tq-* | __editable__* | pip | pip-* | *.pth) ;; *) ln -s "$path" /run/dependencies ;; esac
done
install "$here/ssh.sh" /run/bin/ssh
install "$here/systemctl.py" /run/bin/systemctl
cp -r "$checkout"/{tq,pyproject.toml,constraints.txt,README.md,LICENSE} /run/checkout

ip link set lo up
ip link add switch type bridge
ip address add 10.77.0.100/24 dev switch
ip link set switch up
echo "127.0.0.1 localhost" >/run/etc-hosts
for host; do echo "10.77.0.${host#host} $host" >>/run/etc-hosts; done
mount --bind /run/etc-hosts /etc/hosts

for host; do
  home=/run/hosts/$host
  mkdir -p "$home"
  mkfifo "$home/ready"
  home=$home unshare --net --mount bash -euc '
    for path in /etc /opt /srv /var /usr/local/bin; do
      mkdir -p "$home/upper$path" "$home/scratch$path"
      mount -t overlay -o "lowerdir=$path,upperdir=$home/upper$path,workdir=$home/scratch$path" none "$path"
    done
    cp /run/etc-hosts /etc/hosts
    mkdir -p /etc/systemd/system /opt/tq/releases
    # Shared, so that only the first host spends time on pip.
    mount --bind /run/releases /opt/tq/releases
    echo $$ >"$home/ready"
    exec sleep infinity' &
  read -r -t 60 pid <>"$home/ready"
  ip link add "$host" type veth peer name eth0 netns "$pid"
  ip link set "$host" master switch up
  nsenter --target "$pid" --net sh -ec \
    "ip link set lo up; ip address add 10.77.0.${host#host}/24 dev eth0; ip link set eth0 up"
  echo "$pid" >"$home/pid"
done
echo '{"event": "ready"}'
wait
