"""Many clients on one cluster."""
