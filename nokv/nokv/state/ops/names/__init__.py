"""Commands that create, remove and move names."""
