"""Read git repositories in the namespace, without running git or trusting their contents."""
