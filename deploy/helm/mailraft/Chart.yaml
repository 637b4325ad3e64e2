apiVersion: v2
name: mailraft
description: A replicated mailbox store with a gRPC API, IMAP, POP3 and LMTP
type: application
version: 1.1.0
appVersion: 1.1.0
# Earlier versions lack the sleep action of a preStop hook.
kubeVersion: ">=1.30.0-0"
