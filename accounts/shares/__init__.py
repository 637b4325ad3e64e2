"""The rules for shared mailboxes, teams and groups. The nodes enforce the rights themselves."""
