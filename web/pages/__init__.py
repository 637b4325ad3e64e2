"""The pages for users and admins, which parse forms, call `accounts`, and render templates."""
