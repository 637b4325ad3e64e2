"""Spam learning: trains rspamd with the messages that users move into or out of Junk.

recorder   decides what an IMAP COPY or MOVE means, and records the lessons before it runs
lessons    the stored form of an account's pending lessons
trainer    the queue handler that posts the lessons of one account
rspamd     the client of rspamd's controller, which needs the extra `rspamd`
service    assembles these for one gateway
"""
