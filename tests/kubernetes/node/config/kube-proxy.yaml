apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: { kubeconfig: kubeconfig }
mode: iptables
# Replies then pass through the node even if the kernel does not filter bridges.
iptables: { masqueradeAll: true }
# These are settings of the whole machine.
conntrack: { maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s }
