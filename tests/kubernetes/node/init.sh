#!/usr/bin/env bash
# The node's first process. It starts in the node's folder, as root of new namespaces.
set -euo pipefail
node="$PWD"
address=10.244.0.1
services=10.96.0.0/16

# start NAME ARGUMENT... runs a program in the background, with a log of its own.
start() {
    "$@" > "logs/$1.log" 2>&1 &
}

# What the programs write to fixed paths stays in the node's folder.
mkdir -p lib log hosts
mount -t tmpfs tmpfs /run
mount --bind lib /var/lib
mount --bind log /var/log
mount --bind /dev/null /dev/kmsg
mount --make-rshared /
ln -s "$node/bin" "$node/config" /run/

hostname node
ip link set lo up
# A bridge would otherwise take the lowest address of its ports, and change it as pods come and go.
ip link add cni0 address 02:00:00:00:00:01 type bridge
ip address add "$address/16" dev cni0
ip link set cni0 up
ip route add "$services" dev cni0
echo 1 > /proc/sys/net/ipv4/ip_forward

token="$(openssl rand -hex 16)"
(
    umask 077
    openssl genrsa -out service-accounts.key 2048
    printf '%s,admin,admin,system:masters\n' "$token" > tokens.csv
    cat > kubeconfig << END
apiVersion: v1
kind: Config
clusters: [{ name: test, cluster: { server: "https://$address:6443", certificate-authority: "$node/pki/apiserver.crt" } }]
users: [{ name: admin, user: { token: "$token" } }]
contexts: [{ name: test, context: { cluster: test, user: admin } }]
current-context: test
END
)

start containerd --config config/containerd.toml
start dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --hostsdir="$node/hosts" \
    --listen-address="$address" --bind-interfaces
# In memory, so that the brokers' fsyncs do not delay the control plane.
start etcd --data-dir /run/etcd --logger zap
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$address" --bind-address "$address" \
    --cert-dir pki --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range "$services" \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file service-accounts.key \
    --service-account-signing-key-file service-accounts.key --kubelet-preferred-address-types InternalIP \
    --admission-control-config-file config/admission.yaml
until kubectl --kubeconfig kubeconfig get --raw /readyz; do
    [ "$SECONDS" -lt 300 ] || exit 1
    sleep 1
done
# A busy machine must not pass for a dead node.
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port=0 \
    --service-account-private-key-file service-accounts.key --root-ca-file pki/apiserver.crt \
    --node-monitor-grace-period 10m
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port=0
start kube-proxy --config config/kube-proxy.yaml
start kubelet --kubeconfig kubeconfig --config config/kubelet.yaml --node-ip "$address"
wait
