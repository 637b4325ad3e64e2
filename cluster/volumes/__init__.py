"""Keeps mail on encrypted volumes, if the operator has set `require_encryption`.

The checks read only /proc, /sys, /etc/fstab and the survey, because a service has no privileges
and no device files. They follow the kernel's devices and not /etc/crypttab, which lacks the volumes
that the initial RAM disk or a storage driver has unlocked.
"""
