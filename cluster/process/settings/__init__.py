"""The settings of all kinds of processes: a TOML file, overridden by MAILRAFT_* variables.

An invalid setting stops the process before it changes anything, with a one-line error that names
the setting.
"""

from mailraft.cluster.process.settings.fields import MIB, Address, Domain, ListenerAddress
from mailraft.cluster.process.settings.gateway import GatewaySettings
from mailraft.cluster.process.settings.gateway.general import FrontendSettings
from mailraft.cluster.process.settings.loading import (
    EffectiveSetting,
    Origin,
    dump,
    infer_settings_class,
    list_effective,
    list_environment_names,
    list_listeners,
    load,
    read_file,
    validate,
)
from mailraft.cluster.process.settings.process import (
    ENV_PREFIX,
    Component,
    LogFormat,
    ProcessSettings,
)
from mailraft.cluster.process.settings.servers import NodeSettings, RouterSettings, ServerSettings
from mailraft.cluster.process.settings.web import WebSettings

__all__ = [
    "ENV_PREFIX",
    "MIB",
    "Address",
    "Component",
    "Domain",
    "EffectiveSetting",
    "FrontendSettings",
    "GatewaySettings",
    "ListenerAddress",
    "LogFormat",
    "NodeSettings",
    "Origin",
    "ProcessSettings",
    "RouterSettings",
    "ServerSettings",
    "WebSettings",
    "dump",
    "infer_settings_class",
    "list_effective",
    "list_environment_names",
    "list_listeners",
    "load",
    "read_file",
    "validate",
]
