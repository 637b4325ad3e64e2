"""The DNS records of a mail domain: which ones it needs, and how to look them up."""
