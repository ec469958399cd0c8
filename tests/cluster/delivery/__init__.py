"""Messages arrive in order, or their loss is reported."""
