"""The console: pages on which people review changes, and look at files, runs and nodes."""
