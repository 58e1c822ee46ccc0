"""Lets a corrected StatefulSet replace the pods that cannot become ready.

Kubernetes replaces one pod, and waits until that is ready. But a node is ready only together with
others, so a cluster that began with a wrong value would keep it for ever.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any, Final

from nokv.errors import ConfigError
from nokv_csi.kubernetes_api import request

OBSERVED_S: Final = 60
"""How long Kubernetes gets to notice the last change of the StatefulSet."""


def unblock(name: str) -> Iterator[str]:
    """Delete the pods of a StatefulSet that are outdated and not ready. Yield their names."""
    found = _observed(name)
    for index in range(found["spec"]["replicas"]):
        pod = json.loads(request("GET", f"pods/{name}-{index}") or "null")
        if pod and is_stuck(pod, found["status"]["updateRevision"]):
            # Kubernetes may replace it meanwhile; deleting an unready successor does no harm.
            request("DELETE", f"pods/{name}-{index}")
            yield f"{name}-{index}"


def is_stuck(pod: dict[str, Any], revision: str) -> bool:
    """Return whether a pod has another revision and is not ready."""
    true = {one["type"] for one in pod["status"].get("conditions", ()) if one["status"] == "True"}
    return "Ready" not in true and pod["metadata"]["labels"]["controller-revision-hash"] != revision


def _observed(name: str) -> dict[str, Any]:
    for _ in range(OBSERVED_S):
        answer = request("GET", f"statefulsets/{name}", group="apis/apps")
        found: dict[str, Any] = json.loads(answer or "{}")
        if found and found["status"].get("observedGeneration") == found["metadata"]["generation"]:
            return found
        time.sleep(1)
    raise ConfigError(f"the StatefulSet {name} is missing, or its status is out of date")
