#!/usr/bin/env bash
# Puts the node's programs into FOLDER/bin, unless they are there:
#
#     install.sh FOLDER
#
# Debian's packages of servers are only unpacked, so they add no service or user to the machine.
set -euo pipefail
tools="$1"
# shellcheck source=.ci/steps.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../../.ci/steps.sh"

# These need shared libraries, and have no service.
missing=()
for program in dnsmasq:dnsmasq-base iptables:iptables ip:iproute2 openssl:openssl pgrep:procps; do
    command -v "${program%:*}" > /dev/null || missing+=("${program#*:}")
done
[ "${#missing[@]}" -eq 0 ] || install_packages "${missing[@]}"

[ ! -d "$tools/bin" ] || exit 0
if ! command -v micromamba > /dev/null; then
    printf 'Kubernetes and Helm come from conda-forge: install micromamba\n' >&2
    exit 1
fi
mkdir -p "$tools"
scratch="$(mktemp -d "$tools/download.XXXXXX")"
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
mkdir bin

export MAMBA_ROOT_PREFIX="$scratch/mamba"
micromamba create --quiet --yes --prefix "$scratch/conda" --channel conda-forge \
    'kubernetes-server=1.34' 'kubernetes-client=1.34' 'kubernetes-helm=4.2'
cp --dereference conda/bin/{kube-{apiserver,controller-manager,scheduler,proxy},kubelet,kubectl,helm} bin/
# Also takes it off the user's list of environments.
micromamba env remove --quiet --yes --prefix "$scratch/conda"

apt-get update -qq
# The node runs without cgroups, which containerd 2 cannot do.
containerd="$(apt-cache madison containerd | awk '$3 ~ /^1\./ && !found++ { print $3 }')"
apt-get download -qq -o APT::Sandbox::User=root "containerd=${containerd:?this distribution lacks containerd 1}" \
    etcd-server runc containernetworking-plugins
for package in ./*.deb; do
    dpkg-deb --extract "$package" debian
done
cp debian/usr/bin/{etcd,containerd,containerd-shim-runc-v2,ctr} debian/usr/sbin/runc \
    debian/usr/lib/cni/{bridge,host-local,loopback} bin/

chmod -R a+rX bin
mv bin "$tools/bin"
