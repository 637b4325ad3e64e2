"""Serves Locust's web page, on which the operator starts, changes and stops the load."""

from __future__ import annotations

from urllib.parse import urlsplit

import flask
from gevent.pywsgi import WSGIServer
from locust.env import Environment
from locust.runners import STATE_CLEANUP, STATE_RUNNING, STATE_STOPPING

from mailraft.cluster.control.topology.addresses import is_loopback
from mailraft.cluster.errors import ListenError


class LocustWebPage:
    """Binds its port at once, so that a conflict is found before any account is created."""

    def __init__(self, locust: Environment, host: str, port: int) -> None:
        self._locust = locust
        self._is_loopback = is_loopback(_join_address(host, 1))
        app = locust.create_web_ui(host, port, delayed_start=True).app
        assert app is not None
        app.before_request(self._check_request)
        app.after_request(_hide_stopping_state)
        try:
            self.server = WSGIServer((host, port), app, log=None)
            self.server.init_socket()
        except OSError as error:
            raise ListenError(
                f"cannot listen on {host}:{port}: {error.strerror}",
                "change --web-host or --web-port",
            ) from None
        self.url = f"http://{_join_address(host, self.server.server_port)}"

    def _check_request(self) -> flask.Response | None:
        request = flask.request
        # Locust allows all origins, so any site in the operator's browser could start the load.
        origin = request.headers.get("Origin")
        is_foreign = origin is not None and urlsplit(origin).netloc != request.host
        hostname = urlsplit(request.host_url).hostname or ""
        if is_foreign or (self._is_loopback and not is_loopback(_join_address(hostname, 1))):
            return flask.Response("Requests from other sites are not allowed.", 403)
        host = self._locust.host
        if request.form.get("host", host) != host:
            message = f"The accounts are on {host}. Restart with --host to test another cluster."
            return flask.jsonify(success=False, message=message, host=host)
        return None


def _hide_stopping_state(response: flask.Response) -> flask.Response:
    """Report the load as running until it has stopped.

    The page stops polling when it sees a state in between, and then never offers a new test.
    """
    if flask.request.path != "/stats/requests" or not response.is_json:
        return response
    report = response.get_json()
    if report.get("state") not in (STATE_CLEANUP, STATE_STOPPING):
        return response
    return flask.jsonify(report | {"state": STATE_RUNNING})


def _join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
