"""The driver for Kubernetes, by the Container Storage Interface (CSI). See DESIGN.md."""
