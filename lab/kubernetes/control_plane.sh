#!/bin/bash
# Runs etcd, the API server, the controllers, the scheduler and CoreDNS, under machine.sh.
set -euo pipefail
DNS_CACHE_SECONDS=30 # as kubeadm sets it

token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens.csv
openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
openssl req -x509 -key accounts.key -subj /CN=lab -addext "subjectAltName=IP:$GATEWAY" -days 30 -out server.crt
cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: lab
contexts: [{name: lab, context: {cluster: lab, user: admin}}]
clusters: [{name: lab, cluster: {server: "https://$GATEWAY:6443", certificate-authority: "$PWD/server.crt"}}]
users: [{name: admin, user: {token: "$token"}}]
END
cat >Corefile <<END
cluster.local {
  bind $GATEWAY
  errors
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG lab
    ttl $DNS_CACHE_SECONDS
  }
  cache $DNS_CACHE_SECONDS
}
. {
  bind $GATEWAY
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END

etcd --unsafe-no-fsync --heartbeat-interval 1000 --election-timeout 5000 &>etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$GATEWAY" \
  --tls-cert-file server.crt --tls-private-key-file accounts.key \
  --token-auth-file tokens.csv --authorization-mode RBAC \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
  --service-account-issuer "https://$GATEWAY:6443" --service-cluster-ip-range 10.96.0.0/16 \
  --kubelet-preferred-address-types InternalIP &>apiserver.log &
timeout 240 sh -c 'until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 1; done'
common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
kube-controller-manager "${common[@]}" --use-service-account-credentials --root-ca-file server.crt \
  --service-account-private-key-file accounts.key --flex-volume-plugin-dir /var/lib/flex &>controllers.log &
kube-scheduler "${common[@]}" &>scheduler.log &
coredns -conf Corefile &>coredns.log &
wait
