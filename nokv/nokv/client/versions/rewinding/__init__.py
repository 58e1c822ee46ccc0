"""The states of a private copy, and the way back to one of them."""
