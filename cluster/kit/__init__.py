"""The test kit: a temporary cluster of the real servers for the tests of a service.

The servers have no test mode. Everything that captures mail, causes a fault or deletes data runs in
the process of `mailraft test-kit`, and acts only on the cluster that this process has created with
a new directory and a new CA. No setting or option can therefore apply it to a real cluster.
"""
