"""Outgoing mail: submissions, and the redirects, replies and notifications of Sieve scripts.

These modules are pure:
  mail       the incoming and the outgoing message, and the policy of the site
  fields     formats header fields and bodies from untrusted text
  redirect   detects forwarding loops, and composes a redirect
  vacation   decides whether a sender may be answered, and composes the reply
  rejection  composes the notification for `reject`
  notification  composes the mail for `notify`, unless it may loop
  failure_report  composes the report about the failed recipients of a submission
  relay_limits  recognizes the limits of a relay in its replies

These modules perform the I/O:
  outbox     puts outgoing mail into the durable queue, and handles its entries
  release    handles the queue entries of submissions
  release_status  stores the results of one attempt in the record of a submission
  transmission  checks all queued mail before it is sent
  sender     hands all checked mail to the relay, and divides its recipients among transactions
  results    collects the result for each recipient
  throttle   keeps to the rate and the concurrency of the relay
  relay_health   notices a relay that needs the operator
  session_cache  keeps idle sessions for reuse
  access_tokens  obtains the OAuth token for the login to the relay
  smtp       opens a session with the relay, and runs its transactions
"""
