"""Small pure building blocks: encoding, hashing, identifiers, clocks and unit parsers."""
