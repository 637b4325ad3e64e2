"""Turns one description of a mail server into a bundle for each host, and installs a bundle.

These alternatives were rejected:

- Logging in to the hosts over SSH would add an inventory, credentials and partial failures. A file
  can be delivered by scp, Ansible or an image builder.
- Join tokens, as in kubeadm, need a signing service with the CA key on a host of the cluster.
- A rebalance job that is started with the registration would end before the new host is installed.
  Making it wait needs new replicated state and therefore a feature level.
- Rebalancing for every new node would change what `mailraft node add` promises.
- Debian packages would need a repository and a signing key, and could not carry a host's keys.
"""
