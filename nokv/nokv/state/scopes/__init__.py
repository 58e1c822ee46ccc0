"""The rights that an access token needs for each command and read."""
