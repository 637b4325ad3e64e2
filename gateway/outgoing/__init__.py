"""The mail that Sieve scripts send: redirects, vacation replies, rejections and notifications.

These modules are pure:
  mail       the incoming and the outgoing message, and the policy of the site
  fields     formats header fields and bodies from untrusted text
  redirect   detects forwarding loops, and composes a redirect
  vacation   decides whether a sender may be answered, and composes the reply
  rejection  composes the notification for `reject`
  notification  composes the mail for `notify`, unless it may loop

These modules perform the I/O:
  outbox     puts outgoing mail into the durable queue, and handles its entries
  smtp       submits one message to the relay
"""
