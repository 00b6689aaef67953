"""The addresses, certificates and configuration of Kubernetes' own daemons.

The settings are those of kubeadm.  Add each exception to the table in README.md.
"""

import subprocess
from pathlib import Path

from kubernetes import registry

CONTROL = "10.203.0.254"  # also the router and the DNS server
PODS = "10.204.0.0/16"
SERVICES, API_SERVICE = "10.96.0.0/12", "10.96.0.1"
PAUSE = "pause:lab"
CRITICAL_PODS = {
    "scopeName": "PriorityClass",
    "operator": "In",
    "values": ["system-node-critical", "system-cluster-critical"],
}
# GKE's rule: a namespace can have critical pods only if it has a quota for them.
ADMISSION = {
    "apiVersion": "apiserver.config.k8s.io/v1",
    "kind": "AdmissionConfiguration",
    "plugins": [
        {
            "name": "ResourceQuota",
            "configuration": {
                "apiVersion": "apiserver.config.k8s.io/v1",
                "kind": "ResourceQuotaConfiguration",
                "limitedResources": [{"resource": "pods", "matchScopes": [CRITICAL_PODS]}],
            },
        }
    ],
}


def node_address(number):
    return f"10.203.0.{number}"


def pod_network(number):
    return f"10.204.{number}.0/24"


def start_api_server(control):
    """Start etcd and the API server, and write the administrator's `kubeconfig`."""
    _certify(control.directory / "ca", "/CN=dfs-lab")
    certificate, key = _identify(
        control,
        control,
        "/O=system:masters/CN=admin",
        f"IP:{CONTROL},IP:{API_SERVICE},DNS:kubernetes.default.svc",
    )
    control.start("etcd", "--data-dir=/run/etcd")
    control.start(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--bind-address={CONTROL}",
        f"--advertise-address={CONTROL}",
        f"--service-cluster-ip-range={SERVICES}",
        f"--client-ca-file={control.directory}/ca.crt",
        f"--tls-cert-file={certificate}",
        f"--tls-private-key-file={key}",
        f"--kubelet-client-certificate={certificate}",
        f"--kubelet-client-key={key}",
        "--kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--service-account-key-file={certificate}",
        f"--service-account-signing-key-file={key}",
        "--authorization-mode=Node,RBAC",
        "--enable-admission-plugins=NodeRestriction",
        f"--admission-control-config-file={control.write('admission.json', ADMISSION)}",
        "--allow-privileged",
        "--runtime-config=storage.k8s.io/v1beta1=true",
    )


def start_controllers(control):
    """Start the scheduler, the controller manager, the snapshot controller and the DNS server."""
    kubeconfig = control.directory / "kubeconfig"
    common = (f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0")
    control.start("kube-scheduler", *common)
    control.start(
        "kube-controller-manager",
        *common,
        f"--root-ca-file={control.directory}/ca.crt",
        f"--service-account-private-key-file={control.directory}/host.key",
        "--use-service-account-credentials",
    )
    control.start("snapshot-controller", f"--kubeconfig={kubeconfig}")
    corefile = f"""\
. {{
    bind {CONTROL}
    kubernetes cluster.local in-addr.arpa ip6.arpa {{
        kubeconfig {kubeconfig} lab
        pods insecure
        ttl 30
    }}
    loadbalance
}}
"""
    control.start("coredns", "-conf", control.write("Corefile", corefile))


def start_containerd(node, number):
    addresses = {
        "type": "host-local",
        "subnet": pod_network(number),
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    bridge = {"type": "bridge", "isGateway": True, "hairpinMode": True, "ipam": addresses}
    node.write("cni/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})
    config = f"""\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true  # root may lack CAP_SYS_RESOURCE
disable_apparmor = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{node.directory}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{BinaryName = "{Path(__file__).with_name("runc.sh")}"}}
[plugins."io.containerd.grpc.v1.cri".registry.mirrors."*"]
endpoint = ["http://{CONTROL}:{registry.PORT}"]
"""
    node.start("containerd", "--config", node.write("containerd.toml", config))


def start_node(node, number, control):
    """Start kubelet and kube-proxy.  The node is in a zone of its own."""
    subject = f"/O=system:nodes/CN=system:node:{node.name}"
    certificate, key = _identify(node, control, subject, f"IP:{node_address(number)}")
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"x509": {"clientCAFile": control.directory / "ca.crt"}},
        "tlsCertFile": certificate,
        "tlsPrivateKeyFile": key,
        "clusterDNS": [CONTROL],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "failCgroupV1": False,
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    }
    node.write("kubelet.json", config)
    start_kubelet(node)
    node.start(
        "kube-proxy",
        f"--kubeconfig={control.directory}/kubeconfig",
        f"--cluster-cidr={PODS}",
        "--conntrack-max-per-core=0",  # the limit belongs to the whole machine
        "--oom-score-adj=0",
    )


def start_kubelet(node):
    number = int(node.name.removeprefix("node"))
    node.start(
        "kubelet",
        f"--config={node.directory}/kubelet.json",
        f"--kubeconfig={node.directory}/kubeconfig",
        f"--node-ip={node_address(number)}",
        f"--node-labels=topology.kubernetes.io/zone=zone{number}",
    )


def _identify(host, control, subject, names):
    """Give a host a `kubeconfig`, and return its certificate and key."""
    authority = control.directory / "ca"
    certificate, key = _certify(
        host.directory / "host",
        subject,
        *("-CA", f"{authority}.crt", "-CAkey", f"{authority}.key"),
        *("-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={names}"),
    )
    entries = {
        "cluster": {
            "server": f"https://{CONTROL}:6443",
            "certificate-authority": f"{authority}.crt",
        },
        "user": {"client-certificate": certificate, "client-key": key},
        "context": {"cluster": "lab", "user": "lab"},
    }
    lists = {f"{kind}s": [{"name": "lab", kind: entry}] for kind, entry in entries.items()}
    config = {"apiVersion": "v1", "kind": "Config", "current-context": "lab", **lists}
    host.write("kubeconfig", config).chmod(0o600)
    return certificate, key


def _certify(stem, subject, *options):
    certificate, key = f"{stem}.crt", f"{stem}.key"
    command = ["openssl", "req", "-x509", "-noenc", "-subj", subject, "-out", certificate]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-keyout", key]
    subprocess.run([*command, *options], check=True, capture_output=True)
    return certificate, key
