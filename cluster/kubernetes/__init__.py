"""The tasks that the Helm chart runs as Jobs, because its templates cannot express them.

These alternatives were rejected:

- An operator needs cluster-wide resources, and would duplicate the cluster's own controller.
- The rolling update of a StatefulSet knows nothing of quorums, and would restart a node in every
  zone at once.
- With `whenScaled: Delete`, a mistaken `kubectl scale` would delete mail.
"""
