"""`fs.restore`: bring a path back to an earlier state, and change only what differs."""
