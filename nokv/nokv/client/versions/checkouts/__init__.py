"""Keep a private workspace up to date with a git checkout of this machine."""
