"""The metadata node: local store, blobs, KV entries, journals and volume leaders."""
