"""Manages the private certificate authority of a cluster and the certificates that it issues."""

from mailraft.cluster.ops.certs.authority import (
    CertificateInfo,
    Step,
    check,
    ensure,
    inspect,
    issue,
    list_required_names,
    names_of,
    roll,
    rotate,
)

__all__ = [
    "CertificateInfo",
    "Step",
    "check",
    "ensure",
    "inspect",
    "issue",
    "list_required_names",
    "names_of",
    "roll",
    "rotate",
]
