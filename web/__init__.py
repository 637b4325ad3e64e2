"""The web pages for users and admins, the provisioning API, and the settings for mail clients."""
