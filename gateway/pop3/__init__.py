"""The POP3 server (RFC 1939, 2449, 2595, 3206 and 5034), which serves the INBOX of an account."""
