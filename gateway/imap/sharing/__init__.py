"""The mailboxes of other accounts: their namespace, their watches, and transfers of mail."""
