"""What an account consists of besides its mail, independently of any protocol."""
