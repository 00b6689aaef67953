"""The fields of Kubernetes objects that dfs reads, under the names of the API.

The API server omits empty fields, so every key is optional here.
"""

from typing import TypedDict


class OwnerReference(TypedDict, total=False):
    """An object on which another one depends."""

    kind: str
    controller: bool


class ObjectMeta(TypedDict, total=False):
    """The metadata of any object. Times are in the format of RFC 3339."""

    name: str
    namespace: str
    uid: str
    resourceVersion: str
    creationTimestamp: str
    deletionTimestamp: str
    deletionGracePeriodSeconds: int
    labels: dict[str, str]
    annotations: dict[str, str]
    ownerReferences: list[OwnerReference]


class KubernetesObject(TypedDict, total=False):
    """What all kinds of objects have."""

    metadata: ObjectMeta


class ResourceChange[ResourceT: KubernetesObject](TypedDict, total=False):
    """One event of a watch."""

    type: str
    object: ResourceT


class PhaseStatus(TypedDict, total=False):
    """The status of a pod or a PersistentVolume."""

    phase: str
    lastPhaseTransitionTime: str  # of a PersistentVolume, since Kubernetes 1.29


class ResourceRequirements(TypedDict, total=False):
    """The quantities that a container or a claim asks for."""

    limits: dict[str, str]
    requests: dict[str, str]


class Taint(TypedDict, total=False):
    """A mark that keeps pods off a node."""

    key: str
    value: str
    effect: str


class KubernetesNodeSpec(TypedDict, total=False):
    """The settings of a node."""

    taints: list[Taint]
    unschedulable: bool


class KubernetesNodeCondition(TypedDict, total=False):
    """One aspect of a node's health."""

    type: str
    status: str
    lastTransitionTime: str


class KubernetesNodeStatus(TypedDict, total=False):
    """What kubelet reports about its node."""

    conditions: list[KubernetesNodeCondition]
    allocatable: dict[str, str]


class NodeResource(KubernetesObject, total=False):
    """A Node."""

    spec: KubernetesNodeSpec
    status: KubernetesNodeStatus


class Toleration(Taint, total=False):
    """A pattern of the taints that a pod accepts."""

    operator: str
    tolerationSeconds: int


class PodVolumeMount(TypedDict, total=False):
    """A container's use of a `PodVolume`."""

    name: str
    readOnly: bool


class PodContainer(TypedDict, total=False):
    """A container of a pod."""

    resources: ResourceRequirements
    volumeMounts: list[PodVolumeMount]


class HostPathSource(TypedDict, total=False):
    """A directory of a node."""

    path: str
    type: str


class ClaimSource(TypedDict, total=False):
    """A claim in the namespace of the pod."""

    claimName: str


class PodVolume(TypedDict, total=False):
    """A volume of a pod. The one key beside its name is its type, of which there are many more."""

    name: str
    ephemeral: object
    hostPath: HostPathSource
    persistentVolumeClaim: ClaimSource


class PodSpec(TypedDict, total=False):
    """The settings of a pod."""

    nodeName: str
    nodeSelector: dict[str, str]
    tolerations: list[Toleration]
    initContainers: list[PodContainer]
    containers: list[PodContainer]
    volumes: list[PodVolume]


class PodResource(KubernetesObject, total=False):
    """A Pod, or the template for one."""

    spec: PodSpec
    status: PhaseStatus


class ClaimSpec(TypedDict, total=False):
    """The settings of a claim."""

    accessModes: list[str]
    resources: ResourceRequirements
    storageClassName: str
    volumeName: str


class ClaimResource(KubernetesObject, total=False):
    """A PersistentVolumeClaim, or the template for one."""

    spec: ClaimSpec


class ClaimReference(TypedDict, total=False):
    """The claim for which a PersistentVolume is reserved."""

    namespace: str
    name: str
    uid: str


class CsiSource(TypedDict, total=False):
    """A volume that a CSI driver provides."""

    driver: str
    volumeHandle: str


class NodeSelectorRequirement(TypedDict, total=False):
    """A condition for one label of a node."""

    key: str
    operator: str
    values: list[str]


class NodeSelectorTerm(TypedDict, total=False):
    """Conditions that must all hold."""

    matchExpressions: list[NodeSelectorRequirement]


class NodeSelector(TypedDict, total=False):
    """Terms of which one must hold."""

    nodeSelectorTerms: list[NodeSelectorTerm]


class VolumeNodeAffinity(TypedDict, total=False):
    """The nodes that can reach a PersistentVolume."""

    required: NodeSelector


class PersistentVolumeSpec(TypedDict, total=False):
    """The settings of a PersistentVolume."""

    accessModes: list[str]
    capacity: dict[str, str]
    claimRef: ClaimReference
    csi: CsiSource
    hostPath: HostPathSource
    nodeAffinity: VolumeNodeAffinity
    persistentVolumeReclaimPolicy: str


class VolumeResource(KubernetesObject, total=False):
    """A PersistentVolume."""

    spec: PersistentVolumeSpec
    status: PhaseStatus


class StorageClassResource(KubernetesObject, total=False):
    """A StorageClass."""

    provisioner: str


class StatefulSetSpec(TypedDict, total=False):
    """The settings of a StatefulSet."""

    replicas: int
    template: PodResource
    volumeClaimTemplates: list[ClaimResource]


class StatefulSetResource(KubernetesObject, total=False):
    """A StatefulSet."""

    spec: StatefulSetSpec


class DisruptionBudgetSpec(TypedDict, total=False):
    """The settings of a PodDisruptionBudget."""

    maxUnavailable: int | str


class BudgetResource(KubernetesObject, total=False):
    """A PodDisruptionBudget."""

    spec: DisruptionBudgetSpec


class DataResource(KubernetesObject, total=False):
    """A ConfigMap or a Secret."""

    data: dict[str, str]
    binaryData: dict[str, str]


class EventResource(KubernetesObject, total=False):
    """An Event."""

    involvedObject: dict[str, str]
    type: str
    reason: str
    message: str
    source: dict[str, str]
    firstTimestamp: str
    lastTimestamp: str
    count: int
