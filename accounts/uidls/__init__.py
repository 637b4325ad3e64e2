"""The POP3 UIDLs of an account's messages.

A UIDL follows from the UID and the UIDVALIDITY, unless an exception was saved for the message.
These alternatives were rejected:

- A gateway cannot apply Dovecot's other rules itself. File names and GUIDs exist only in the source
  of an import, and reading X-UIDL would let a sender hide a message behind a known UIDL.
- A field in the message record would need a new stored format and a change to the native core, for
  data that only migrated mail has.
- A hash of the content would survive every operation, but would differ from the UIDLs that clients
  have from Dovecot.
"""
