"""Where a user's settings come from: folders, variables, files and the cluster of `nokv up`."""
