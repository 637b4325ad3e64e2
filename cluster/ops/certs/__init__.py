"""The private authority of a cluster, and its certificates."""

from mailraft.cluster.ops.certs.authority import (
    CertificateInfo,
    Step,
    check,
    ensure,
    inspect,
    issue,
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
    "names_of",
    "roll",
    "rotate",
]
