"""A client of the Kubernetes API for the namespace and the service account of the current pod."""

from __future__ import annotations

import datetime as dt
import email.utils
import http.client
import json
import os
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode

from mailraft.cluster.errors import ClusterError, SettingsError, UnreachableError
from mailraft.common.tls_client import create_client_context

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 30.0

ApiObject = dict[str, Any]


class KubernetesError(ClusterError):
    """The API server has refused a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class KubernetesApi:
    """Reads and changes objects. All methods raise KubernetesError or UnreachableError."""

    def __init__(self, host: str, port: int, account: Path) -> None:
        self._host = host
        self._port = port
        self._token_file = account / "token"
        self._namespace = (account / "namespace").read_text("ascii").strip()
        self._context = create_client_context(account / "ca.crt")

    @classmethod
    def from_pod(cls) -> Self:
        """Return a client with the pod's service account. Raises SettingsError outside a pod."""
        try:
            host = os.environ["KUBERNETES_SERVICE_HOST"]
            port = int(os.environ["KUBERNETES_SERVICE_PORT"])
            return cls(host, port, SERVICE_ACCOUNT)
        except (KeyError, ValueError, OSError) as error:
            raise SettingsError(
                f"cannot find the Kubernetes API: {error}", "run this in a pod of the Helm chart"
            ) from None

    def fetch_time(self) -> dt.datetime:
        """Return the time on the clock of the API server."""
        _, headers = self._request("GET", "/version")
        return email.utils.parsedate_to_datetime(headers.get("Date", ""))

    def find(self, resource: str, name: str) -> ApiObject | None:
        """Return an object, or None if it does not exist."""
        try:
            found, _ = self._request("GET", self._build_path(resource, name))
        except KubernetesError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return None
            raise
        return found

    def select(self, resource: str, labels: Mapping[str, str]) -> dict[str, ApiObject]:
        """Return the objects that have all of the labels, by name."""
        selector = ",".join(f"{name}={value}" for name, value in labels.items())
        query = urlencode({"labelSelector": selector})
        listing, _ = self._request("GET", f"{self._build_path(resource)}?{query}")
        return {each["metadata"]["name"]: each for each in listing["items"]}

    def create(self, resource: str, new: ApiObject) -> None:
        """Create an object, which fails if it exists."""
        self._request("POST", self._build_path(resource), new)

    def replace(self, resource: str, changed: ApiObject) -> None:
        """Write an object, which fails if another caller has changed it since it was read."""
        self._request("PUT", self._build_path(resource, changed["metadata"]["name"]), changed)

    def delete(self, resource: str, stored: ApiObject) -> None:
        """Delete an object, but never a later one with the same name."""
        path = self._build_path(resource, stored["metadata"]["name"])
        self._request("DELETE", path, _build_delete_options(stored))

    def evict(self, pod: ApiObject) -> None:
        """Delete a pod, which fails if its PodDisruptionBudget allows no disruption."""
        name = pod["metadata"]["name"]
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": name},
            "deleteOptions": _build_delete_options(pod),
        }
        self._request("POST", self._build_path("pods", name, "eviction"), eviction)

    def _build_path(self, resource: str, *names: str) -> str:
        group = "/apis/apps/v1" if resource == "statefulsets" else "/api/v1"
        return "/".join((group, "namespaces", self._namespace, resource, *names))

    def _request(
        self, method: str, path: str, body: ApiObject | None = None
    ) -> tuple[ApiObject, http.client.HTTPMessage]:
        connection = http.client.HTTPSConnection(
            self._host, self._port, timeout=TIMEOUT_S, context=self._context
        )
        try:
            # The kubelet replaces the token while a long task runs.
            token = self._token_file.read_text("ascii").strip()
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            document = json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as error:
            message = f"the Kubernetes API gave no valid response to {method} {path}: {error}"
            raise UnreachableError(message) from None
        finally:
            connection.close()
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            reason = document.get("message", response.reason)
            raise KubernetesError(response.status, f"{method} {path} was refused: {reason}")
        return document, response.headers


def is_terminating(stored: ApiObject) -> bool:
    """Return whether the deletion of an object has begun."""
    return "deletionTimestamp" in stored["metadata"]


def list_pod_names(stateful_set: ApiObject) -> list[str]:
    """Return the names of the pods that a StatefulSet maintains, even if they do not exist now."""
    name = stateful_set["metadata"]["name"]
    return [f"{name}-{ordinal}" for ordinal in range(stateful_set["spec"]["replicas"])]


def _build_delete_options(stored: ApiObject) -> ApiObject:
    return {"preconditions": {"uid": stored["metadata"]["uid"]}}
