"""Object storage: S3, its credentials, and the encryption of what is stored there."""
