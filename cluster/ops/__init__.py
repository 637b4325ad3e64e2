"""What an operator sees and does, as calls: the commands are thin on top."""
