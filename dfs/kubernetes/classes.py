"""The StorageClasses of Kubernetes, as far as they decide where a daemon keeps its data."""

from typing import NamedTuple

from dfs.kubernetes.api import ApiPath, KubernetesApi
from dfs.kubernetes.resources import StorageClassResource

CLASSES: ApiPath[StorageClassResource] = ApiPath("/apis/storage.k8s.io/v1/storageclasses")
DRIVER = "csi.dfs"
DEFAULT = "storageclass.kubernetes.io/is-default-class"
_DEFAULT_MARKS = {(DEFAULT, "true"), ("storageclass.beta.kubernetes.io/is-default-class", "true")}


class StorageClasses(NamedTuple):
    """The names of the classes that matter to the daemons' claims."""

    default: str  # "" if there is none
    own: set[str]  # those whose volumes dfs provides

    @classmethod
    def read(cls, api: KubernetesApi) -> StorageClasses:
        """List the classes. Of several defaults, the API server uses the newest."""
        classes = list(api.items(CLASSES))
        defaults = {
            c["metadata"]["name"]: c["metadata"].get("creationTimestamp", "")
            for c in classes
            if _DEFAULT_MARKS & c["metadata"].get("annotations", {}).items()
        }
        return cls(
            max(sorted(defaults), key=defaults.__getitem__, default=""),
            {c["metadata"]["name"] for c in classes if c["provisioner"] == DRIVER},
        )
