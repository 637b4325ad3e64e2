"""What all routes share: access rules, callers, limits, errors and rendering."""
