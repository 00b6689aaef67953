"""The Container Storage Interface (CSI) driver, which provides volumes to Kubernetes."""
