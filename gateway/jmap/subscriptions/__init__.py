"""The stored form of push subscriptions, and the requests to push services (RFC 8620 section 7.2).

  credentials   the login with which a subscription ends
  records       the documents of subscriptions
  services      the push services that may be contacted
  vapid         the key with which all gateways sign their requests
  sender        the encryption and the HTTP requests

Only `vapid` and `sender` need the libraries for Web Push.

A subscription is a document of its account. One gateway claims it through its due time, watches the
user's accounts, and stores the pushed states with each renewal, so that a successor knows what is
still to be pushed. The gateway reads the document and the state of the credential again before each
request, so a revocation takes effect even if a watch has missed it.

These alternatives were rejected:

- The cluster's feed would send every gateway the events of accounts without a subscription, and it
  omits documents such as Identities.
- A queue entry for each change would add a write to each delivery.
- A stored LDAP password or token could be verified again, but would put a usable secret into the
  store and its backups.
"""
