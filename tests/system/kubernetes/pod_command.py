"""Builds the command that runs a program with the files, variables and user of a pod.

The source tree and its virtual environment take the place of the image.
"""

import re
import shlex
import sys
from pathlib import Path

from tests.system.kubernetes.control_plane import ADDRESS, PORT
from tests.system.kubernetes.network import DOMAIN
from tests.system.kubernetes.programs import ROOT
from tests.system.kubernetes.volumes import read_field

ENTRYPOINT = ["mailraft"]
_PROGRAM_DIRECTORIES = ("/usr", "/bin", "/lib", "/lib64", sys.base_prefix, str(ROOT), sys.prefix)


def create_root(root: Path, pod: dict) -> None:
    """Create the root directory of a pod, which its user cannot write to."""
    for name in ("etc", "dev", "proc"):
        (root / name).mkdir(parents=True)
    options = [f"{each['name']}:{each['value']}" for each in pod["spec"]["dnsConfig"]["options"]]
    (root / "etc/resolv.conf").write_text(
        f"nameserver {ADDRESS}\nsearch {DOMAIN} svc.cluster.local cluster.local\n"
        f"options {' '.join(options)}\n"
    )
    own_entry = f"{pod['status']['podIP']} {pod['metadata']['name']}"
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{own_entry}\n")
    (root / "etc/passwd").write_text("mailraft:x:10001:10001::/nonexistent:/usr/sbin/nologin\n")


def build_environment(pod: dict) -> dict[str, str]:
    """Return the variables of a pod's container."""
    [container] = pod["spec"]["containers"]
    assert "envFrom" not in container, "the driver does not support envFrom"
    variables = {
        "PATH": f"{sys.prefix}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "KUBERNETES_SERVICE_HOST": ADDRESS,
        "KUBERNETES_SERVICE_PORT": str(PORT),
    }
    for each in container.get("env", ()):
        if "valueFrom" in each:
            value = read_field(pod, each["valueFrom"]["fieldRef"]["fieldPath"])
        else:
            value = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], each["value"])
        variables[each["name"]] = value
    return variables


def build_prefix(pod: dict, root: Path, volumes: dict[str, Path], network_pid: int) -> list[str]:
    """Return the words that precede a command. Only that command sees the mounts."""
    [container] = pod["spec"]["containers"]
    mounts = [
        (volumes[each["name"]], each["mountPath"], "ro" if each.get("readOnly") else "rw")
        for each in container["volumeMounts"]
    ]
    mounts += [(each, each, "ro") for each in _PROGRAM_DIRECTORIES if Path(each).exists()]
    steps = [["hostname", pod["metadata"]["name"]], ["mount", "-t", "proc", "proc", f"{root}/proc"]]
    for device in ("/dev/null", "/dev/urandom"):
        steps.append(["touch", f"{root}{device}"])
        steps.append(["mount", "--bind", device, f"{root}{device}"])
    for source, target, access in mounts:
        steps.append(
            ["mount", "-o", f"bind,X-mount.mkdir,{access}", str(source), f"{root}{target}"]
        )
    script = "\n".join([*map(shlex.join, steps), 'exec "$@"'])
    context = pod["spec"]["securityContext"]
    return [
        *("nsenter", f"--net=/proc/{network_pid}/ns/net", "unshare", "--mount", "--uts"),
        *("sh", "-ec", script, "sh", "chroot", str(root)),
        *("setpriv", f"--reuid={context['runAsUser']}", f"--regid={context['runAsGroup']}"),
        *(f"--groups={context['fsGroup']}", "--no-new-privs", "--bounding-set=-all"),
    ]
