"""The JMAP server (RFC 8620, RFC 8621, RFC 9425), which translates to the API of the store."""
