"""What all commands share: cluster selection, operands, option types and completion."""
