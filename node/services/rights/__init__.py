"""The handlers of RightsService, and the enforcement of rights for calls with a principal."""
