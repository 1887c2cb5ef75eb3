#!/bin/bash
# node.sh NUMBER ADDRESS: runs containerd, kube-proxy and a kubelet, under machine.sh.
set -euo pipefail
number=$1
address=$2
oom_score=$(cat /proc/self/oom_score_adj) # lowering it may not be allowed

mkdir -p cni
cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$PAUSE_IMAGE"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
clusterDNS: [$GATEWAY]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
oomScoreAdj: $oom_score
maxOpenFiles: $(ulimit -Hn)
volumePluginDir: /var/lib/kubelet/volume-plugins
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
END

ulimit -n "$(ulimit -Hn)"
containerd --config containerd.toml &>>containerd.log &
timeout 60 sh -c 'until ctr version >/dev/null 2>&1; do sleep 0.3; done'
if test ! -e imported; then
  ctr --namespace k8s.io images import "$IMAGES"
  touch imported
fi
kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 \
  --oom-score-adj "$oom_score" &>>kube-proxy.log &
exec kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$address" &>>kubelet.log
