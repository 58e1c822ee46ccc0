"""`nokv cache serve`: a cache of a volume's objects that machines share. See DESIGN.md."""
