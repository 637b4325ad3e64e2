"""The mail log: one line per delivery, login and logout, and the fail2ban filter that reads it."""
