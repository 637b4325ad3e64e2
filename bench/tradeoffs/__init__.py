"""`make tradeoffs`, which measures what each consistency level costs and provides."""
