"""The checks of `mailraft doctor`, which examine one host from its settings to a delivery."""
