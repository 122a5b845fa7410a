"""Does the work of CoreDNS and of a volume provisioner, whose images the node cannot pull: addons.py NODE_FOLDER"""

import http.client
import json
import os
import shutil
import ssl
import sys
import time
from pathlib import Path
from typing import Any

PROVISIONER = "evenkeel.test/local"
Object = dict[str, Any]


class Api:
    def __init__(self, node: Path) -> None:
        self.token = (node / "tokens.csv").read_text().split(",")[0]
        context = ssl.create_default_context(cafile=node / "pki/apiserver.crt")
        self.connection = http.client.HTTPSConnection("10.244.0.1", 6443, timeout=30, context=context)

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        self.connection.request(method, path, json.dumps(body) if body else None, headers)
        response = self.connection.getresponse()
        answer: Object = json.load(response)
        if response.status >= 300:
            raise OSError(f"{method} {path}: {answer['message']}")
        return answer

    def items(self, path: str) -> list[Object]:
        return list(self.call("GET", path)["items"])


def hosts(services: list[Object], endpoint_slices: list[Object]) -> str:
    """The A records of Kubernetes' DNS specification, as a hosts file."""
    lines = set()
    headless = {}
    for service in services:
        name, namespace = service["metadata"]["name"], service["metadata"]["namespace"]
        domain, address = f"{name}.{namespace}.svc.cluster.local", service["spec"].get("clusterIP")
        if address == "None":
            headless[name, namespace] = domain
        elif address:
            lines.add(f"{address} {domain}\n")
    for endpoints in endpoint_slices:
        metadata = endpoints["metadata"]
        parent = headless.get((metadata.get("labels", {}).get("kubernetes.io/service-name"), metadata["namespace"]))
        for endpoint in endpoints.get("endpoints") or []:
            if parent and endpoint["conditions"].get("ready"):
                lines.add(f"{endpoint['addresses'][0]} {parent}\n")
                if "hostname" in endpoint:
                    lines.add(f"{endpoint['addresses'][0]} {endpoint['hostname']}.{parent}\n")
    return "".join(sorted(lines))


def publish_names(api: Api, node: Path) -> None:
    wanted = hosts(api.items("/api/v1/services"), api.items("/apis/discovery.k8s.io/v1/endpointslices"))
    published = node / "hosts/cluster"
    if not published.exists() or published.read_text() != wanted:
        # dnsmasq ignores names that begin with a dot, and rereads a file that is moved into its folder.
        draft = node / "hosts/.cluster"
        draft.write_text(wanted)
        draft.chmod(0o644)
        draft.rename(published)


def volume_for(claim: Object, folder: Path) -> Object:
    on_this_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
    return {
        "metadata": {"name": folder.name, "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
        "spec": {
            "capacity": claim["spec"]["resources"]["requests"],
            "accessModes": claim["spec"]["accessModes"],
            "storageClassName": claim["spec"]["storageClassName"],
            "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
            "persistentVolumeReclaimPolicy": "Delete",
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_this_node]}]}},
        },
    }


def provision_volumes(api: Api, node: Path) -> None:
    volumes = {volume["metadata"]["name"]: volume for volume in api.items("/api/v1/persistentvolumes")}
    owner = node.stat()
    for claim in api.items("/api/v1/persistentvolumeclaims"):
        folder = node / "volumes" / f"pvc-{claim['metadata']['uid']}"
        provisioner = claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/storage-provisioner")
        if provisioner == PROVISIONER and folder.name not in volumes:
            folder.mkdir(exist_ok=True)
            os.chown(folder, owner.st_uid, owner.st_gid)
            api.call("POST", "/api/v1/persistentvolumes", volume_for(claim, folder))
    for name, volume in volumes.items():
        if volume["status"].get("phase") == "Released" and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            shutil.rmtree(node / "volumes" / name, ignore_errors=True)
            api.call("DELETE", f"/api/v1/persistentvolumes/{name}")


def main(node: Path) -> None:
    api = Api(node)
    while True:
        for reconcile in (publish_names, provision_volumes):
            try:
                reconcile(api, node)
            except (OSError, ValueError, http.client.HTTPException) as error:
                print(f"{reconcile.__name__}: {error}", flush=True)
                api.connection.close()
        time.sleep(0.5)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
