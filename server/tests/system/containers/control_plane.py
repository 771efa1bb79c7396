"""Starts Kubernetes on one machine: etcd, the control plane, a kubelet with containerd, kube-proxy and CoreDNS."""

import json
import os
import secrets
from pathlib import Path

from sandbox import retry, sh, start

ADDRESS = "10.200.0.1"

CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/run/cni"}
"""

NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "type": "bridge",
    "isDefaultGateway": True,
    "hairpinMode": True,
    "ipam": {"type": "host-local", "subnet": "10.201.0.0/24"},
}

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
    "volumePluginDir": "/run/plugins",
    # It lets the kubelet continue when it cannot raise its limits.
    "featureGates": {"KubeletInUserNamespace": True},
}

COREDNS = """
. {
    kubernetes cluster.local {
        kubeconfig kubeconfig check
    }
}
"""


def create(kind, name, spec):
    sh("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))


def add_volume(name, mode):
    path = Path("volumes", name).resolve()
    path.mkdir(parents=True)
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {"accessModes": [mode], "capacity": {"storage": "20Gi"}, "local": {"path": str(path)}}
    create("PersistentVolume", name, {**spec, "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}}})


def start_api_server():
    token = secrets.token_hex()
    Path("tokens").write_text(f"{token},admin,admin,system:masters\n")
    os.environ.update(KUBECONFIG=os.path.abspath("kubeconfig"), KUBECACHEDIR="/var/cache/kube")
    sh(f"""
        openssl genrsa -out accounts.key 2048
        kubectl config set-cluster check --server=https://{ADDRESS}:6443 --insecure-skip-tls-verify
        kubectl config set-credentials admin --token={token}
        kubectl config set-context check --cluster=check --user=admin
        kubectl config use-context check""")
    start("etcd --data-dir /run/etcd")
    start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={ADDRESS} \
        --token-auth-file=tokens --service-cluster-ip-range=10.202.0.0/24 --service-account-issuer=https://check \
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
        --kubelet-preferred-address-types=InternalIP --watch-cache=false""")
    retry("kubectl get --raw /readyz")


def start_all():
    Path("resolv.conf").write_text(f"nameserver {ADDRESS}\nsearch cluster.local\noptions ndots:5\n")
    sh(f"""
        hostname machine
        ip link add eth0 type bridge && ip address add {ADDRESS}/24 dev eth0 && ip link set eth0 up
        ip route add default dev eth0
        mount --bind resolv.conf /etc/resolv.conf
        mkdir /run/cni""")
    # The kubelet would change these settings for the whole machine, so it gets copies.
    for path in ("vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops"):
        sh(f"install -D /proc/sys/{path} /run/sys/{path} && mount --bind /run/sys/{path} /proc/sys/{path}")
    Path("containerd.toml").write_text(CONTAINERD)
    Path("/run/cni/pods.conf").write_text(json.dumps(NETWORK))
    Path("kubelet.json").write_text(json.dumps(KUBELET))
    Path("Corefile").write_text(COREDNS)

    start("containerd --config containerd.toml")
    start_api_server()
    retry("ctr --namespace k8s.io images import ../images.tar")
    start("kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --flex-volume-plugin-dir=/run/plugins")
    start("kube-scheduler --kubeconfig=kubeconfig --leader-elect=false")
    start(f"kubelet --kubeconfig=kubeconfig --config=kubelet.json --node-ip={ADDRESS}")
    start("kube-proxy --kubeconfig=kubeconfig --conntrack-max-per-core=0 --oom-score-adj=0")
    start("coredns")
    retry("kubectl wait --for=condition=Ready node/machine && kubectl get serviceaccount default")
    retry("getent hosts kubernetes.default.svc")
