"""The sums of sizes and files below each directory of a volume; see README.md."""
