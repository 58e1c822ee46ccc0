"""What each command and read needs of a token."""
