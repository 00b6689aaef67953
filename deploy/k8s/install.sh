#!/usr/bin/env bash
# Builds the dfs image, loads it into the kind, k3s or minikube cluster of kubectl's current context,
# and installs the chart there. Running it again upgrades the installation.
#
#   deploy/k8s/install.sh [HELM OPTIONS]      for example: deploy/k8s/install.sh --set dashboard.enabled=true
#
# It needs docker, kubectl and helm. For other clusters, see "Installing" in docs/kubernetes.md.
set -euo pipefail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source=deploy/lib.sh
. "$ROOT/deploy/lib.sh"
REGISTRY_ADVICE='push the image to a registry, as "Installing" in docs/kubernetes.md describes'

require() {
    for program in "$@"; do
        command -v "$program" >/dev/null || die "$program is not on PATH: install it, and run this script again"
    done
}

# first_node FIELD: a field of the cluster's first node
first_node() {
    kubectl get nodes --output "jsonpath={.items[0].$1}"
}

# Sets `kind` and `name`. A context can have any name, so the nodes say what the cluster is.
identify_cluster() {
    local provider
    provider=$(first_node spec.providerID) || die "kubectl reaches no cluster: start one, or select its context"
    name=$(first_node 'metadata.labels.minikube\.k8s\.io/name')
    if [ -n "$name" ]; then
        kind=minikube
    elif [[ $provider == kind://* ]]; then # kind://ENGINE/CLUSTER/NODE
        kind=kind
        name=$(cut -d/ -f4 <<<"$provider")
    elif [[ $(first_node status.nodeInfo.kubeletVersion) == *+k3s* ]]; then
        kind=k3s
        name=$(kubectl get nodes --output 'jsonpath={.items[*].status.nodeInfo.machineID}')
        [ "$name" = "$(cat /etc/machine-id)" ] ||
            die "k3s loads images only into this machine, but the cluster has other nodes: $REGISTRY_ADVICE"
    else
        die "the context $(kubectl config current-context) is not a kind, k3s or minikube cluster: $REGISTRY_ADVICE"
    fi
}

# The kubectl of k3s prefers this file to ~/.kube/config, but Helm and any other kubectl do not know it.
share_k3s_config() {
    local config=${K3S_KUBECONFIG_OUTPUT:-/etc/rancher/k3s/k3s.yaml}
    [[ -z ${KUBECONFIG:-} && -e $config ]] || return 0
    [[ ! -e ~/.kube/config || $(command -v kubectl) -ef $(command -v k3s) ]] || return 0
    [ -r "$config" ] || die "$config is not readable: run this script as root, or set KUBECONFIG to a copy of that file"
    export KUBECONFIG=$config
}

load_image() {
    local as_root=()
    [ "$(id -u)" = 0 ] || as_root=(sudo)
    case $kind in
    kind) kind load docker-image "$1" --name "$name" ;;
    minikube) minikube image load "$1" --profile "$name" ;;
    k3s) docker save "$1" | "${as_root[@]}" "$(command -v k3s)" ctr --namespace k8s.io images import - ;;
    esac
}

if [[ ${1:-} == -h || ${1:-} == --help ]]; then
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0"
    exit
fi
require docker kubectl helm
share_k3s_config
identify_cluster
require "$kind"

say "building the image"
platform=linux/$(first_node status.nodeInfo.architecture)
docker build --platform "$platform" --file "$ROOT/deploy/docker/Dockerfile" --tag dfs:local "$ROOT"
# Each build gets a tag of its own, because Kubernetes replaces pods only when the tag changes.
id=$(docker image inspect --format '{{.Id}}' dfs:local)
image=dfs:local-${id:7:12}
docker tag dfs:local "$image"

say "loading $image into $kind"
load_image "$image"

say "installing the chart"
helm upgrade --install dfs "$ROOT/deploy/k8s/chart" --reset-then-reuse-values \
    --set "image=$image" --set imagePullPolicy=IfNotPresent --wait --timeout 15m "$@"
